# A person who uses the console in a browser: finds controls by their text, and has a mouse and a keyboard.
#
# The page's clock runs only while the operator waits.  So half a second between two clicks is half a second on a busy
# machine too, the page does not move between aiming and clicking, and no test sleeps until the next refresh.
package Operator;
use strict;
use warnings;
use parent 'Browser';

use ClientTest qw(deadline eventually);
use JSON::PP;
use Poll;
use Test::More;

binmode $_, ':encoding(UTF-8)' for \*STDERR, map { Test::More->builder->$_ } qw(output failure_output);

my $JSON = JSON::PP->new->allow_nonref;
my %KEYS = (Tab => "\x{E004}", Enter => "\x{E007}", Space => ' ');

# The browser runs this script before those of each page.
my $SCRIPT = <<'SCRIPT';
window.operator = (() => {
	const real = {setTimeout: setTimeout.bind(window), fetch: fetch.bind(window)};
	const nextTask = () => new Promise(resolve => real.setTimeout(resolve));
	const timers = new Map(), requests = new Set();
	let now = 0, lastTimer = 0;

	performance.now = () => now;
	window.setTimeout = (call, delay = 0) => (timers.set(++lastTimer, {call, at: now + delay}), lastTimer);
	window.clearTimeout = timer => timers.delete(timer);
	// A request counts until the page has handled its answer, and has sent the request that follows from it.
	window.fetch = (url, options) => {
		const answer = real.fetch(url, options).then(async response => {
			const text = await response.text();
			return Object.assign(response, {json: async () => JSON.parse(text)});
		});
		const request = answer.catch(() => null).then(nextTask).then(() => requests.delete(request));
		requests.add(request);
		if (options?.method === 'POST')
			operator.posts++;
		return answer;
	};

	const name = control => (control.ariaLabel ?? control.innerText).trim();
	return {
		posts: 0,
		name,
		isIdle: () => requests.size === 0,
		async settle() {
			do
				await Promise.all([nextTask(), ...requests]);
			while (requests.size > 0);
		},
		pass(milliseconds) {
			now += milliseconds;
			for (const [timer, {call, at}] of [...timers])
				if (at <= now && timers.delete(timer))
					call();
			return this.settle();
		},
		controls: () => [...document.querySelectorAll('a, button, input, summary')]
			.filter(control => control.checkVisibility()),
		aim(pattern, context) {
			const control = this.controls().find(one => new RegExp(`^(?:${pattern})$`, 's').test(name(one)) &&
				!one.disabled && one.ariaDisabled !== 'true' &&
				(context === null || one.closest('li')?.innerText.includes(context)));
			// A message at the edge of the window may cover the control.
			for (const block of control ? ['nearest', 'center'] : []) {
				control.scrollIntoView({block});
				const box = control.getClientRects()[0], x = box.x + box.width / 2, y = box.y + box.height / 2;
				if (control.contains(document.elementFromPoint(x, y)))
					return {x, y};
			}
			return null;
		},
	};
})();
SCRIPT

sub new
{
	my ($class) = @_;
	my $self = $class->SUPER::new;

	$self->command('Page.addScriptToEvaluateOnNewDocument', source => $SCRIPT);
	return $self;
}

# Let time pass on the page, and wait for the answers to its requests.
sub pass_time
{
	my ($self, $seconds) = @_;
	return $self->value('operator.pass(' . 1000 * $seconds . ')');
}

sub settle { my ($self) = @_; return $self->value('operator.settle()'); }
sub is_idle { my ($self) = @_; return $self->value('operator.isIdle()'); }
sub text { my ($self) = @_; return $self->value('document.body.innerText'); }

# Return the names of all visible controls, each in brackets.
sub controls
{
	my ($self) = @_;
	return $self->value(q{operator.controls().map(one => `[${operator.name(one)}]`).join(' ')});
}

# Return the name of the control that has the keyboard's focus.
sub focus
{
	my ($self) = @_;
	return $self->value(q{document.activeElement === document.body ? '' : operator.name(document.activeElement)});
}

# Return true if the operator sees the control with this name without scrolling.
sub is_in_window
{
	my ($self, $name) = @_;
	my $box = $self->value(
		'operator.controls().find(one => operator.name(one) === ' . $JSON->encode($name) . ').getBoundingClientRect()');
	return $box->{top} >= 0 && $box->{bottom} <= $self->value('innerHeight');
}

sub visit
{
	my ($self, $address) = @_;

	$self->go($address);
	return $self->settle;
}

sub reload
{
	my ($self) = @_;

	$self->ask('POST', '/refresh');
	return $self->settle;
}

# Watch the page until a function returns true.  Return false at the deadline.
sub watch
{
	my ($self, $condition) = @_;

	$self->settle;
	return poll(sub { $condition->() || ($self->pass_time(2), $condition->())[-1] }, deadline());
}

# Check that the page's text comes to match a pattern.
sub sees
{
	my ($self, $pattern, $what) = @_;
	my $text;
	local $Test::Builder::Level = $Test::Builder::Level + 1;

	$self->watch(sub { ($text = $self->text) =~ $pattern });
	return like($text, $pattern, $what);
}

# Return the position of the first enabled control whose whole name matches.  $context is a text in its list item.
sub aim
{
	my ($self, $pattern, $context) = @_;
	my $call = 'operator.aim(' . join(', ', map { $JSON->encode($_) } $pattern, $context) . ')';
	my $point;

	$self->watch(sub { $point = $self->value($call) }) or die "there is no \"$pattern\" in:\n", $self->text, "\n";
	return $point;
}

# Click at a position, whatever is there.  $count is 2 for the second click of a double click.
sub click_at
{
	my ($self, $point, $count) = @_;

	$self->command('Input.dispatchMouseEvent', %$point, type => $_, button => 'left', clickCount => $count // 1)
	  for qw(mousePressed mouseReleased);
	return;
}

# Click a control, and do not wait for the effect.
sub begin_press
{
	my ($self, @control) = @_;
	return $self->click_at($self->aim(@control));
}

sub press
{
	my ($self, @control) = @_;

	$self->begin_press(@control);
	return $self->settle;
}

# Click twice at the position of a control: as a double click, or else half a second apart.  The page has its answers
# before the second click, which is the worst case.  $between is an optional function.
sub press_twice
{
	my ($self, $pattern, $is_double, $between) = @_;
	my $point = $self->aim($pattern);

	$self->click_at($point);
	$self->settle;
	$between->() if $between;
	$self->pass_time($is_double ? 0.1 : 0.5);
	$self->click_at($point, $is_double ? 2 : 1);
	return $self->settle;
}

# Return the text of the open confirmation, or undef.
sub question
{
	my ($self) = @_;
	return scalar eval { $self->ask('GET', '/alert/text') };
}

# Click a control that asks for a confirmation, and return the question.
sub ask_to
{
	my ($self, @control) = @_;
	my $question;

	$self->begin_press(@control);
	eventually { defined($question = $self->question) };
	return $question;
}

sub begin_confirm { my ($self) = @_; return $self->ask('POST', '/alert/accept'); }
sub confirm { my ($self) = @_; $self->begin_confirm; return $self->settle; }
sub decline { my ($self) = @_; $self->ask('POST', '/alert/dismiss'); return $self->settle; }

# Press keys by their names in %KEYS.
sub hit
{
	my ($self, @names) = @_;
	my @actions = map { ({ type => 'keyDown', value => $_ }, { type => 'keyUp', value => $_ }) } @KEYS{@names};

	$self->ask('POST', '/actions', { actions => [ { type => 'key', id => 'keyboard', actions => \@actions } ] });
	return $self->settle;
}

# Replace the text of a field.
sub fill
{
	my ($self, $pattern, $text) = @_;

	$self->click_at($self->aim($pattern), 3);
	$self->command('Input.insertText', text => $text);
	return $self->settle;
}

sub search
{
	my ($self, $text) = @_;

	$self->fill('An id, or text in the payload', $text);
	return $self->hit('Enter');
}

# Return the ids of the listed tasks.
sub tasks
{
	my ($self) = @_;
	return join ' ',
	  $self->value(q{[...document.querySelectorAll('li > a')].map(one => one.innerText).join('\n')}) =~ /^task (\S+)/mg;
}

# Check that the page comes to list these tasks.
sub lists
{
	my ($self, $ids, $what) = @_;
	local $Test::Builder::Level = $Test::Builder::Level + 1;

	$self->watch(sub { $self->tasks eq $ids });
	return is($self->tasks, $ids, $what);
}

1;
