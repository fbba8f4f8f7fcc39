# In the plain edition, the cost of a call that finds no task does not grow with the objects of the database.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('plain_idle', extension => 0, conf => "autovacuum = off\ntrack_functions = pl");
my $session = $node->open_session('postgres');
my $drain = q{CALL ruststream.drain('jobs')};
my %calls = (
	drain => $drain,
	serve => q{CALL ruststream_internal.serve('jobs', 1, NULL)},
	drain_slice => q{CALL ruststream_internal.drain_slice('jobs', 1, '{}')});

sql_connects_to($node);
ask_uses(\$session);
sql(slurp_file(plain_script()));
sql(<<'SQL');
CREATE TABLE price (amount numeric(9, 2));
CREATE TABLE result (value text);
CREATE FUNCTION rounded() RETURNS text LANGUAGE plpgsql AS 'DECLARE a price.amount%TYPE := 1.2345; BEGIN RETURN a; END';
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO result VALUES (rounded())';
SQL

sub subscribe
{
	my ($options) = @_;

	sql(<<"SQL");
SET client_min_messages = error;
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS jobs;
TRUNCATE result;
ALTER TABLE price ALTER amount TYPE numeric(9, 2);
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', $options), 'handle');
SQL
	return;
}

sub deliver { return ask(q{SELECT ruststream.publish('jobs', '1')}, $drain); }

# Run some code, and return how often it has searched the catalog for the names of settings or for types.
sub searches
{
	my ($code) = @_;
	my $count = sub {
		ask('SELECT pg_stat_force_next_flush()');
		return ask(<<'SQL');
SELECT coalesce(sum(calls), 0) FROM pg_stat_user_functions WHERE funcname IN ('custom_setting_names', 'hash_declared')
SQL
	};
	my $before = $count->();

	$code->();
	return $count->() - $before;
}

for my $form (q{'row_lock'}, q{'lease'}, q{'advisory_lock', lock_key => 'job-{id}'})
{
	subscribe($form);
	cmp_ok(searches(\&deliver), '>=', 2, "$form: a task needs both searches");
	ask(q{SELECT ruststream.publish('jobs', '1', delay => '1 day')});
	is(searches(sub { ask($calls{$_}) }), 0, "$form: an empty $_ needs none") for sort keys %calls;

	sql('ALTER TABLE price ALTER amount TYPE numeric(11, 4)');
	ask($drain);
	deliver();
	is(ask(q{SELECT string_agg(value, ' ' ORDER BY value) FROM result}),
		'1.23 1.2345', "$form: a task follows a migration that an empty call has ignored");
}

# Pruning runs triggers without a task.
subscribe(q{'row_lock', retention => '1 day'});
sql(<<'SQL');
CREATE FUNCTION archive() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM handle(NULL); RETURN NULL; END';
CREATE TRIGGER archive AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION archive();
SQL
deliver();
sql(<<'SQL');
TRUNCATE result;
ALTER TABLE price ALTER amount TYPE numeric(11, 4);
UPDATE jobs SET processed_at = now() - interval '2 days';
SQL
ask($drain);
is(ask('TABLE result'), '1.2345', 'a trigger of pruning follows a migration');

subscribe(q{'row_lock'});
sql('DROP FUNCTION handle');
like(eval { ask($drain); 'no error' } // $@, qr/handle.*does not exist/, 'an empty drain reports a dropped handler');

$node->stop;
done_testing();
