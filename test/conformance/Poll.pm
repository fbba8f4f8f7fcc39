# The loop with which the test modules of all engines wait for a condition.
package Poll;
use strict;
use warnings;

use Exporter 'import';
use List::Util qw(max min);
use Time::HiRes qw(sleep time);

our @EXPORT = qw(poll);

# Call a function until it returns true, and then return true.  Return false at the deadline.  The pauses grow, because
# a call often starts a program or a session.  No pause is shorter than the optional third argument.
sub poll
{
	my ($condition, $deadline, $shortest) = @_;

	for (my $pause = 0.01; !$condition->(); $pause = min(0.1, 1.5 * $pause))
	{
		return 0 if time() > $deadline;
		sleep max($pause, $shortest // 0);
	}
	return 1;
}

1;
