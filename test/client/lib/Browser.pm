# A headless browser: Debian's chromium, controlled by chromedriver through the WebDriver protocol.
package Browser;
use strict;
use warnings;

use File::Temp qw(tempdir);
use HTTP::Tiny;
use IO::Socket::INET;
use JSON::PP;
use MIME::Base64;
use Time::HiRes qw(sleep time);

my @browsers;

sub new
{
	my ($class) = @_;
	my $directory = tempdir('ruststream-browser.XXXXXX', TMPDIR => 1, CLEANUP => 1);
	my $port = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 1)->sockport;
	# On a reused connection, the body of each request would wait 40 ms for the acknowledgement of its headers.
	my $http = HTTP::Tiny->new(timeout => 60, keep_alive => 0);
	my $self = bless { place => "http://127.0.0.1:$port", http => $http, owner => $$ }, $class;

	$self->{pid} = fork() // die "fork: $!\n";
	if ($self->{pid} == 0)
	{
		$ENV{HOME} = $directory;
		open(STDOUT, '>', "$directory/log");
		open(STDERR, '>&', \*STDOUT);
		exec 'chromedriver', "--port=$port" or die "chromedriver: $!\n";
	}
	push @browsers, $self;
	my $until = time() + 60;
	sleep 0.05 until $self->{http}->get("$self->{place}/status")->{success} || time() > $until;
	my $session = $self->ask(
		'POST',
		'/session',
		{
			capabilities => {
				alwaysMatch => {
					'goog:chromeOptions' => {
						# This build has the same engine as the desktop's, but lacks the costly services around it.
						binary => '/usr/lib/chromium/chromium-headless-shell',
						args => [ '--no-sandbox', '--disable-dev-shm-usage', '--window-size=1200,900' ]
					}
				}
			}
		});
	$self->{place} .= "/session/$session->{sessionId}";
	return $self;
}

sub ask
{
	my ($self, $method, $path, $content) = @_;
	my $answer = $self->{http}->request($method, $self->{place} . $path, { content => encode_json($content // {}) });
	my $value = eval { decode_json($answer->{content})->{value} };
	die "$path: ", ref $value ? $value->{message} : $answer->{content}, "\n" unless $answer->{success};
	return $value;
}

sub go { my ($self, $url) = @_; return $self->ask('POST', '/url', { url => $url }); }

# Return the value of a JavaScript expression in the page.
sub value
{
	my ($self, $expression) = @_;
	return $self->ask('POST', '/execute/sync', { script => "return $expression", args => [] });
}

# Wait until an expression is true, by default for two minutes at most.
sub wait_for
{
	my ($self, $expression) = @_;
	my $until = time() + ($ENV{PG_TEST_TIMEOUT_DEFAULT} // 120);
	while (time() < $until)
	{
		return 1 if $self->value("Boolean($expression)");
		sleep 0.05;
	}
	return 0;
}

# Wait for an element, and return its path.
sub element
{
	my ($self, $selector) = @_;
	$self->wait_for('document.querySelector(' . JSON::PP->new->allow_nonref->encode($selector) . ')');
	return '/element/'
	  . (values %{ $self->ask('POST', '/element', { using => 'css selector', value => $selector }) })[0];
}

# Wait until the mouse could click an element, and click it.  One script does both, because the page may move or replace
# the element between two commands.
sub click
{
	my ($self, $selector) = @_;
	my $quoted = JSON::PP->new->allow_nonref->encode($selector);
	return $self->wait_for(<<"SCRIPT") || die "cannot click $selector\n";
(element => {
	if (!element || element.disabled || element.ariaDisabled === 'true')
		return false;
	element.scrollIntoView({block: 'nearest'});
	const box = element.getClientRects()[0];
	const hit = box && document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2);
	return element.contains(hit) && (hit.click(), true);
})(document.querySelector($quoted))
SCRIPT
}

sub type
{
	my ($self, $selector, $text) = @_;
	return $self->ask('POST', $self->element($selector) . '/value', { text => $text });
}

# Send a command of the Chrome DevTools protocol.
sub command
{
	my ($self, $command, %parameters) = @_;
	return $self->ask('POST', '/goog/cdp/execute', { cmd => $command, params => \%parameters });
}

sub resize
{
	my ($self, $width, $height, $scale) = @_;
	return $self->command(
		'Emulation.setDeviceMetricsOverride',
		width => 0 + $width,
		height => 0 + $height,
		deviceScaleFactor => 0 + ($scale // 1),
		mobile => JSON::PP::false);
}

sub color
{
	my ($self, $scheme) = @_;
	return $self->command('Emulation.setEmulatedMedia',
		features => [ { name => 'prefers-color-scheme', value => $scheme } ]);
}

sub picture
{
	my ($self, $file) = @_;
	open(my $out, '>:raw', $file) or die "$file: $!\n";
	print $out decode_base64($self->ask('GET', '/screenshot'));
	return close $out;
}

# A destructor could run after that of the HTTP client, and then leave chromium running.
END
{
	local ($?, $@);
	for my $self (grep { $_->{owner} == $$ } @browsers)
	{
		eval { $self->ask('DELETE', '') };
		kill 'TERM', $self->{pid};
		waitpid $self->{pid}, 0;
	}
}

1;
