# A user's SQL finds in our processes what it finds in the session of a client.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $library = build_handlers();
my $node = new_node('session', views => 1, conf => <<'CONF');
session_preload_libraries = auto_explain
wal_level = replica
max_wal_senders = 1
synchronous_standby_names = absent
synchronous_commit = local
CONF
my $database = 'postgres';

sql_connects_to($node, database => \$database);

# Each kind of process calls look() twice, so the second call shows whether MessageContext was reset.
sql("CREATE FUNCTION use_message_context() RETURNS boolean LANGUAGE c AS '$library'");
sql(<<'SQL');
CREATE TABLE seen (who text, query text, has_context boolean, has_library boolean);
CREATE FUNCTION look(who text) RETURNS void LANGUAGE sql AS $$
	INSERT INTO public.seen SELECT who, current_query(), public.use_message_context(),
		current_setting('auto_explain.log_analyze', true) IS NOT NULL $$;
CREATE FUNCTION await_renewals(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM look('handler');
	WHILE (SELECT count(*) < 2 FROM seen WHERE who = 'heartbeat') LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
END $$;
CREATE FUNCTION on_renewal() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM public.look('heartbeat') WHERE current_setting('application_name') ~ 'heartbeat';
	RETURN NULL;
END $$;
SELECT ruststream.create_queue('job', 'lease');
CREATE TRIGGER on_renewal AFTER UPDATE ON job FOR EACH ROW EXECUTE FUNCTION on_renewal();
SELECT ruststream.subscribe('job', 'job', 'await_renewals', lease => '2 s');
INSERT INTO job (payload) VALUES ('1'), ('2');

SELECT ruststream.autonomous($$SELECT look('autonomous')$$) FROM generate_series(1, 2);
SELECT ruststream.schedule('command', '@yearly', command => $$SELECT look('command')$$);

CREATE TABLE item (id integer PRIMARY KEY);
CREATE FUNCTION follow(id integer) RETURNS void LANGUAGE sql AS $$ SELECT look('on_change') $$;
SELECT ruststream.on_change('item', 'follow', backfill => false);
SQL
for my $id (1, 2)
{
	sql("INSERT INTO item VALUES ($id); SELECT ruststream.run_now('command')");
	sql("CALL ruststream.wait_for('$_', '3 min')") for qw(job command follow);
}
my %queries = (
	handler => 'deliver from public.job to public.await_renewals(pg_catalog.jsonb)',
	heartbeat => 'extending a lease',
	autonomous => "SELECT look('autonomous')",
	command => "SELECT look('command')",
	on_change => 'apply the changes of follow');
is(sql("SELECT DISTINCT query, has_context, has_library FROM seen WHERE who = '$_'"),
	"$queries{$_}|t|t", "$_: there is a query text, an empty MessageContext and the preloaded library")
  for sort keys %queries;

my $supervisor = "FROM pg_stat_activity WHERE application_name = 'ruststream supervisor: postgres'";
wait_for(
	$node,
	"SELECT pg_read_file('/proc/' || pid || '/maps') ~ 'auto_explain' $supervisor",
	'the supervisor has the library too');

# sslinfo expects the connection of a client.
sql(<<'SQL');
CREATE EXTENSION sslinfo;
CREATE TABLE audit (
	who text, tls boolean DEFAULT ssl_is_used(), subject text DEFAULT ssl_client_dn(), address inet);
CREATE FUNCTION audit(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ssl_version(), ssl_cipher(), ssl_client_cert_present(), ssl_client_serial(), ssl_issuer_dn(),
		ssl_client_dn_field('CN'), ssl_issuer_field('CN'), (SELECT count(*) FROM ssl_extension_info());
	INSERT INTO audit (who, address) VALUES (task ->> 0, inet_client_addr());
END $$;
SELECT ruststream.create_queue('audited');
SELECT ruststream.subscribe('audited', 'audited', 'audit');
SELECT ruststream.autonomous($$SELECT audit('["autonomous"]')$$);
SELECT ruststream.publish('audited', '["handler"]');
CALL ruststream.wait_for('audited', '3 min');
SQL
is(sql('SELECT * FROM audit ORDER BY who'), "autonomous|f||\nhandler|f||", 'sslinfo reports a session without TLS');

# Check that a statement leads to exactly one commit that waits for the absent standby.  A cancel ends that wait.
sub waits_for_standby
{
	my ($name, $statement) = @_;
	my $waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
	my $session = $node->background_psql($database, on_error_stop => 0);

	$session->query_until(qr/started/, "\\echo started\n$statement;\n");
	ok($node->poll_query_until($database, "SELECT count(*) = 1 $waiting"), "$database, $name: the commit waits");
	sql("SELECT pg_cancel_backend(pid) $waiting");
	$session->quit;
	wait_until($node, "SELECT count(*) = 0 $waiting");
	return;
}

sql('CREATE DATABASE plain');
sql(slurp_file(plain_script()), database => 'plain');
for (qw(plain postgres))
{
	$database = $_;
	sql(<<'SQL');
CREATE TABLE payment (level text, inherited text DEFAULT current_setting('synchronous_commit'));
CREATE FUNCTION pay(level text) RETURNS void LANGUAGE sql AS $$
	INSERT INTO payment VALUES (level); SELECT set_config('synchronous_commit', level, true) $$;
SELECT ruststream.create_queue('row_lock', 'row_lock', payload_type => 'text');
SELECT ruststream.create_queue('lease', 'lease', payload_type => 'text');
SELECT ruststream.subscribe(name, name::regclass, 'pay', workers => 0) FROM unnest('{row_lock,lease}'::text[]) AS name;
SELECT ruststream.alter_subscription('row_lock', deliveries_per_commit => 10, max_commit_wait => '1 min');
SELECT ruststream.schedule('pay', '@yearly', command => $$SELECT pay('on')$$);
SQL
	# With row locks, the tasks share commits, so the later tasks must not weaken the commit again.
	for my $form (qw(row_lock lease))
	{
		sql("TRUNCATE payment; INSERT INTO $form (payload) SELECT unnest('{off,on}' || array_fill('off'::text, '{12}'))"
		);
		waits_for_standby($form, "CALL ruststream.drain('$form'); SELECT pay('local')");
		is(sql("SELECT inherited FROM payment WHERE level = 'local'"), 'local', '.. and the setting does not stay');
	}
	my $drain = $database eq 'plain' ? "CALL ruststream.drain('pay')" : '';
	waits_for_standby('command', "SELECT ruststream.run_now('pay'); $drain");
}
sql(q{CREATE OR REPLACE FUNCTION look(who text) RETURNS void LANGUAGE sql AS $$ SELECT public.pay('on') $$;
	DROP TRIGGER on_renewal ON job});
waits_for_standby('worker', "INSERT INTO job (payload) VALUES ('3')");
waits_for_standby('on_change', 'INSERT INTO item VALUES (3)');
waits_for_standby('autonomous', q{SELECT ruststream.autonomous($$SELECT pay('on')$$)});

# After a restart, a supervisor looks at each database.  It reports its transactions when it exits.
my $stranger = "FROM pg_stat_database WHERE datname = 'stranger'";
sql("CREATE DATABASE stranger; ALTER DATABASE stranger SET session_preload_libraries = 'removed'");
$node->restart;
wait_until($node, "SELECT xact_commit > 0 $stranger");
is(sql("SELECT xact_rollback $stranger"), 0, 'without the extension, a missing library does not fail the supervisor');

done_testing();
