# A subscription to a FIFO queue must name on_error, so that no group loses its order unasked.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

my $NEEDS_POLICY = qr/^4 .*"s" to FIFO queue "stream" needs on_error.*--on-error.* retry, .* retry_after, /s;

on_each_engine
{
	my ($url, $sql) = @_;
	my $subscribe = sub { join ' ', run('subscribe', $url, qw(s stream --decode json --handler), 'SELECT 1', @_) };
	my $attach = sub {
		my @roles = qw(--id id --group part --payload payload --retry-after due --locked-until lease);

		return join ' ', run('attach', $url, 'stream', @roles, qw(--delete-finished --create-index), @_);
	};

	$sql->( "CREATE TABLE stream (id INTEGER PRIMARY KEY, part VARCHAR(9) DEFAULT 's', payload TEXT,"
		  . " due DATETIME NOT NULL DEFAULT '2000-01-01', lease DATETIME)");
	$attach->();
	like($subscribe->(), qr/^0/, 'a queue with ordinary groups needs no on_error');
	like($attach->('--fifo'), $NEEDS_POLICY, 'it cannot become FIFO while a subscription lacks on_error');
	$subscribe->(qw(--on-error retry));
	like($attach->('--fifo'), qr/^0/, '.. but afterwards it can');
	like($subscribe->(), $NEEDS_POLICY, 'a repeated call cannot omit on_error');

	$sql->('UPDATE ruststream_subscription SET on_error = NULL');
	like($attach->('--fifo') . $subscribe->(), qr/^0(?!.*on_error)/s, 'a stored definition without it can be repeated');
	must('unsubscribe', $url, 's');
	like($subscribe->(), $NEEDS_POLICY, 'a new subscription needs it');

	$subscribe->(qw(--on-error retry --retry-delay 1h));
	$sql->("INSERT INTO stream (id, payload) VALUES (1, 'no JSON'), (2, '2')");
	my $worker = start({}, 'work', $url);
	ok(eventually { $sql->('SELECT COUNT(*) FROM ruststream_failure') > 0 }, 'a task is undecodable');
	kill 'TERM', $worker->{pid};
	finish($worker);
	is($sql->("SELECT COUNT(*) FROM stream WHERE due < '2001-01-01'"), 2, '.. and keeps its place with retry');
};

done_testing();
