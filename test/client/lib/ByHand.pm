# Compare a handler in a worker with the same SQL in the database's own shell.
#
# A case is [NAME, HANDLER, OPTION => VALUE, ..].  This module reads the following options, and an engine may have more:
#
#	ids, payloads   the tasks' values; by default 1, 2, .. and some texts that are hard to quote
#	fails           true if the SQL fails for some task, so that a typing error cannot pass as an equal result
#	off             true for a handler that runs with "--transactional off"
#
# An engine is a hash with the URL of its database, and these functions, each of which gets the case as a hash:
#
#	new_queue       create and attach the table "jobs", with the tasks
#	reset           give the application's tables their first contents
#	literal         also gets "id" or "payload" and a value; return the value as a person would type it
#	type            also gets SQL; run it in a new session of the shell, and return its error, or nothing
#	failures        return the worker's errors in the same form, as pairs of a task's id and an error
#	tables          return the application's tables as text
package ByHand;
use strict;
use warnings;

use ClientTest qw(run start finish has_ended eventually);
use Exporter 'import';
use Test::More;

our @EXPORT = qw(compare);

my @TEXTS = (q{O'Brien said "no"; -- :id ?}, q{C:\new\table\\}, "\xF0\x9F\x90\x98 Gr\xC3\xBC\xC3\x9Fe", q{\'); /* %_});

# Return the errors of a case in the shell, by task.
sub in_shell
{
	my ($engine, $case) = @_;
	my %errors;

	for my $n (0 .. $#{ $case->{ids} })
	{
		my %literal =
		  (attempt => 1, map { $_ => $engine->{literal}->($case, $_, $case->{"${_}s"}[$n]) } qw(id payload));
		my $error = $engine->{type}->($case, $case->{handler} =~ s/:(id|payload|attempt)\b/$literal{$1}/gr);

		$errors{ $case->{ids}[$n] } = $error if $error;
	}
	return \%errors;
}

# Return the errors of a case in one worker, by task.  A refusal or a worker that gets stuck is an error too.
sub in_worker
{
	my ($engine, $case) = @_;

	$engine->{new_queue}->($case);
	my ($code, undef, $err) = run('subscribe', $engine->{url}, qw(s jobs --max-attempts 1 --handler),
		$case->{handler}, $case->{off} ? qw(--transactional off) : ());
	return { subscribe => $err } if $code != 0;

	my $worker = start({}, 'work', $engine->{url}, '--drain');
	kill 'KILL', $worker->{pid} if !eval {
		eventually { has_ended($worker) };
	};
	($code, undef, $err) = finish($worker);
	return { $engine->{failures}->($case), $code != 0 ? (work => "$code: $err") : () };
}

# Run each case in both ways, as one test.
sub compare
{
	my ($engine, @cases) = @_;

	for (@cases)
	{
		my ($name, $handler, @options) = @$_;
		my $case = { handler => $handler, payloads => \@TEXTS, @options };

		$case->{ids} //= [ 1 .. @{ $case->{payloads} } ];
		my ($by_hand, $by_worker) = map {
			$engine->{reset}->($case);
			+{ errors => $_->($engine, $case), tables => [ split /\n/, $engine->{tables}->($case) ] }
		} \&in_shell, \&in_worker;

		if (%{ $by_hand->{errors} } xor $case->{fails})
		{
			fail("$name: the case expects other errors in the shell");
			diag explain $by_hand->{errors};
			next;
		}
		is_deeply($by_worker, $by_hand, $name) or diag explain { 'errors of the worker' => $by_worker->{errors} };
	}
	return;
}

1;
