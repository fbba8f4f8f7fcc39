# "ruststream work" runs the tasks behind a row that refuses its claim, and keeps the order of that row's key.
# test/t/delivery/refused_claims.pl tests the causes and the rules.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(start finish);
use ServeTest;
use Test::More;

my $url = server()->url =~ s/postgres@/app@/r;

# The form, the handler and the worker's options of each queue.
my %QUEUES = (
	program => [ q{'lease'}, 'NULL', '--exec', 'true' ],
	leased => [ q{'lease'}, q{'succeed'} ],
	advisory => [ q{'advisory_lock', lock_key => 'task-{id}'}, q{'succeed'} ]);

sub completed { return app("SELECT string_agg(id::text, ' ' ORDER BY $_[1]) FROM $_[0] WHERE outcome = 'completed'"); }

app(q{CREATE FUNCTION succeed(jsonb) RETURNS void LANGUAGE sql AS ''});
for my $name (sort keys %QUEUES)
{
	my ($form, $handler, @options) = @{ $QUEUES{$name} };

	app(<<"SQL");
SELECT ruststream.create_queue('$name', $form, partition_key => true);
INSERT INTO $name (payload, partition_key) VALUES ('0', 'a'), ('1', 'a'), ('1', 'b'), ('0', NULL), ('1', NULL);
ALTER TABLE $name ADD CONSTRAINT not_zero CHECK (payload <> '0') NOT VALID;
SELECT ruststream.subscribe('$name', '$name', $handler, workers => 3, retry_delay => '100 ms', backoff => 'constant');
SQL
	my $worker = start({}, 'work', $url, $name, @options);
	my $status = sub { app("SELECT state FROM ruststream.status WHERE subscription = '$name'") };

	becomes(sub { completed($name, 'id') }, '3 5', "$name: other keys run, and the bad row's key waits");
	becomes(sub { app("SELECT cause FROM ruststream.why('$name', 1)") }, 'refused', '.. why names the cause');
	like(app("SELECT explanation FROM ruststream.why('$name', 2)"), qr/waits for task 1/, '.. also for the next task');
	isnt($status->(), 'ok', '.. and status shows a problem');

	app("UPDATE $name SET payload = '1' WHERE id = 1; DELETE FROM $name WHERE id IN (3, 4, 5)");
	becomes(sub { completed($name, 'processed_at') }, '1 2', '.. the corrected row runs first');
	becomes(sub { app('SELECT count(*) FROM ruststream_internal.refused_row') }, 0, '.. a deleted one is forgotten');
	kill 'TERM', $worker->{pid};
	finish($worker);
}

done_testing();
