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

done_testing();
