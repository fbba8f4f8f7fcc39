# Workers claim from the leaves of a queue that is partitioned by tenant.  The poll interval is one
# hour, so a task is delivered only if a worker was woken, or knew when it would be due.
use strict;
use warnings;

use DBD::Pg qw(:async);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('partitions', conf => "log_min_messages = log\nautovacuum = off");
sql_connects_to($node);

sql(<<'SQL');
CREATE TABLE done (id bigint PRIMARY KEY, tenant int, payload text, number serial, tables bigint);
CREATE FUNCTION make(options text, roles text, index text) RETURNS void LANGUAGE plpgsql AS $make$
BEGIN
	SET LOCAL client_min_messages = error;
	DROP TABLE IF EXISTS jobs CASCADE;
	TRUNCATE done;
	CREATE TABLE jobs (gone int, id bigserial, tenant int, grp text DEFAULT 's', priority int NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
		attempt int DEFAULT 1, locked_until timestamptz, key text, payload text, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant);
	ALTER TABLE jobs DROP gone;
	FOR i IN 1 .. 5 LOOP
		EXECUTE format('CREATE TABLE jobs_%s PARTITION OF jobs FOR VALUES IN (%1$s)', i);
	END LOOP;
	EXECUTE format('CREATE INDEX ON jobs (%s)', index);
	CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
	BEGIN
		IF job.payload = 'fail' THEN
			RAISE 'bad task';
		ELSIF job.payload = 'again' THEN
			INSERT INTO jobs (tenant, payload) VALUES (job.tenant, 'again');
		ELSIF job.payload = 'sleep' THEN
			PERFORM pg_sleep(3600);
		ELSIF job.payload = 'move' THEN
			UPDATE jobs SET tenant = 1 + tenant % 2 WHERE id = job.id;
		END IF;
		INSERT INTO done (id, tenant, payload, tables)
		SELECT job.id, job.tenant, job.payload, count(DISTINCT relation)
		FROM pg_locks JOIN pg_inherits ON inhrelid = relation AND inhparent = 'jobs'::regclass WHERE pid = pg_backend_pid();
	END $$;
	EXECUTE format('SELECT ruststream.attach_queue(''jobs'', ''id'', delete_finished => true %s)', roles);
	EXECUTE format('SELECT ruststream.subscribe(''s'', ''jobs'', ''handle'', poll_interval => ''1 h'' %s)', options);
END $make$;
SQL

my $roles =
  "group_column => ''grp'', priority_column => ''priority'', retry_after_column => ''retry_after'', attempt_column => ''attempt''";
my $index = 'grp, priority, retry_after, id';

sub make_queue
{
	my ($options, $more_roles) = @_;
	sql("SELECT make('$options', ', $roles " . ($more_roles // '') . "', '$index')");
	return;
}

sub publish
{
	my ($tenant, $count, $payload) = @_;
	sql(    "INSERT INTO jobs (tenant, payload) SELECT $tenant, '"
		  . ($payload // 'ok')
		  . "' FROM generate_series(1, $count) AS i");
	return;
}

my %forms = (
	'row lock' => '',
	lease => ", locked_until_column => ''locked_until''",
	'advisory lock' => ", lock_key => ''job-{id}''");
for my $form (sort keys %forms)
{
	make_queue(', workers => 2', $forms{$form});
	publish('1 + i % 5', 100);
	wait_for_empty($node, 'jobs', "$form form: the tasks of all leaves are delivered");
	is(sql("SELECT count(*), count(DISTINCT tenant), min(payload), max(tables) <= 1 FROM done"),
		'100|5|ok|t', '.. once, as rows of the queue, and without locks on other leaves');
}

make_queue(", dead_letter => ''dead'', max_attempts => 1");
# Use one due time.  Otherwise a claim that begins during this statement can take only some of the tasks for due.
sql('INSERT INTO jobs (tenant, priority, retry_after) SELECT 1 + i % 2, -i, now() FROM generate_series(1, 20) AS i');
wait_until_empty($node, 'jobs');
is( sql('SELECT bool_and(id < before) FROM (SELECT id, lag(id) OVER (PARTITION BY tenant ORDER BY number) AS before FROM done) AS d'
	),
	't',
	'priorities hold within a leaf');

publish(1, 1, 'again');
publish(4, 3);
wait_for($node, 'SELECT count(*) = 3 FROM done WHERE tenant = 4', 'a leaf that is never empty does not starve another');

make_queue(", dead_letter => ''dead'', max_attempts => 1");
publish(1, 1, 'move');
wait_for($node, "SELECT grp = 'dead' AND tenant = 1 FROM jobs", 'a handler that moves its task to another leaf fails');
is(sql('SELECT count(*) FROM done'), 0, '.. and its writes are undone');

# No leaf has a due row of this group, except behind rows of more urgent priorities.
sql(<<'SQL');
INSERT INTO jobs (tenant, priority, retry_after, grp)
SELECT tenant, priority, now() + '1 day', 's' FROM generate_series(1, 5) AS tenant, unnest('{0, 1, 2}'::int[]) AS priority
UNION ALL SELECT tenant, 0, now(), grp FROM generate_series(1, 5) AS tenant, unnest('{dead, z}'::text[]) AS grp
UNION ALL SELECT 3, 3, clock_timestamp() + '300 ms', 's'
SQL
wait_for($node, 'SELECT count(*) = 1 FROM done', 'a delayed task is delivered when it is due');

sql("ALTER SYSTEM SET ruststream.trace = on");
$node->restart;
my $offset = -s $node->logfile;
wait_until($node, "SELECT count(*) = 1 FROM ruststream.stat_worker WHERE state = 'idle'");
publish(5, 1);
wait_until($node, 'SELECT count(*) = 2 FROM done');
wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");
cmp_ok(scalar(() = slurp_file($node->logfile, $offset) =~ /CLAIM 0/g), '<=', 1,
	'leaves without a due row get no claim');
sql("ALTER SYSTEM RESET ruststream.trace");
$node->reload;

make_queue('');
my $locker = $node->open_session('postgres');
sql("SELECT ruststream.pause('s')");
publish('1 + i % 2', 4);
$locker->do('BEGIN; LOCK jobs_1');
sql("SELECT ruststream.resume('s')");
wait_for($node, 'SELECT count(*) = 2 FROM done', 'a locked leaf does not stop the others');
$locker->do('COMMIT');
wait_for_empty($node, 'jobs', '.. and is served when the lock is gone');

make_queue(", lease => ''1 s'', dead_letter => ''dead'', max_attempts => 1", $forms{lease});
publish(2, 1, 'sleep');
wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
$locker->do('BEGIN; LOCK jobs_1');
my $lease = sql('SELECT locked_until FROM jobs_2');
wait_for(
	$node,
	"SELECT locked_until > '$lease' FROM jobs_2",
	'the heartbeat extends a lease although another leaf is locked');
$locker->do('COMMIT');
is(sql("SELECT ruststream.cancel('jobs', '1')"), 't', 'cancel finds a delivery of a leaf');
wait_for_empty($node, 'ruststream.running_delivery', '.. and ends it');
make_queue('');

sql(<<'SQL');
CREATE TABLE late (payload text, key text, locked_until timestamptz, attempt int, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), priority int NOT NULL DEFAULT 0,
	grp text, tenant int NOT NULL, id bigint NOT NULL);
INSERT INTO late (id, tenant, grp, payload) VALUES (1000, 6, 's', 'late');
ALTER TABLE jobs ATTACH PARTITION late FOR VALUES IN (6);
SQL
publish(1, 1);
wait_for(
	$node,
	"SELECT (tenant, payload) = (6, 'late') FROM done WHERE id = 1000",
	'a partition that is attached later is served, although its columns have another order');
sql('ALTER TABLE jobs DETACH PARTITION late CONCURRENTLY');
sql("INSERT INTO late (id, tenant, grp) VALUES (1001, 6, 's')");
sql('DROP TABLE jobs_2');
publish('3 + i % 3', 9);
wait_for_empty($node, 'jobs', 'the other leaves are served after a partition is detached and another dropped');
is(sql('SELECT count(*) FROM late'), 1, '.. and the detached one is not');

# The claim waits in a trigger until a migration waits for the claim, so the migration precedes the handler.
my $migration = $node->open_session('postgres');
make_queue('', $forms{lease});
sql(<<'SQL');
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
CREATE TRIGGER hold BEFORE UPDATE ON jobs_1 FOR EACH ROW EXECUTE FUNCTION hold();
SQL
$locker->do('BEGIN; SELECT pg_advisory_xact_lock(1)');
publish(1, 1);
wait_until($node, "SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted");
$migration->do(<<'SQL', { pg_async => PG_ASYNC });
ALTER TABLE jobs DETACH PARTITION jobs_1;
CREATE TABLE jobs_rest PARTITION OF jobs DEFAULT;
INSERT INTO jobs (id, tenant, payload) SELECT id, tenant, 'copy' FROM jobs_1;
SQL
wait_until($node, "SELECT count(*) = 1 FROM pg_locks WHERE pid = $migration->{pg_pid} AND NOT granted");
$locker->do('COMMIT');
$migration->pg_result;
wait_until($node, 'SELECT count(*) = 1 FROM done');
is(sql('SELECT payload FROM done'),
	'copy', 'a leased task whose partition is detached and copied back is delivered only as the copy');

# A partition of the second level can be detached without a lock on the queue.
sql(<<'SQL');
DROP TABLE jobs_1;
SELECT make(', workers => 0', '', 'id');
CREATE TABLE jobs_rest PARTITION OF jobs DEFAULT PARTITION BY LIST (tenant);
CREATE TABLE leaving PARTITION OF jobs_rest DEFAULT;
SQL
$locker->do('BEGIN; ALTER TABLE jobs_rest DETACH PARTITION leaving; ALTER TABLE leaving RENAME id TO other');
$migration->do("CALL ruststream.drain('s')", { pg_async => PG_ASYNC });
wait_until($node, "SELECT count(*) = 1 FROM pg_locks WHERE pid = $migration->{pg_pid} AND NOT granted");
$locker->do('COMMIT');
ok(eval { $migration->pg_result }, 'drain passes a leaf that was detached and altered while it waited');

# Without retry_after, a failed row is due again immediately, and only the worker remembers it.
sql("SELECT make(', retry_delay => ''1 ms''', '', 'id')");
publish('1 + i % 2', 40, 'fail');
publish('1 + i % 3', 3);
wait_for($node, 'SELECT count(*) = 3 FROM done', 'failing rows starve neither their leaf nor another');

sql("SELECT make('', '', 'id')");
sql("ALTER SYSTEM SET ruststream.max_worker_memory = '1kB'");
$_->disconnect for $locker, $migration;
$node->restart;
sql("INSERT INTO jobs (tenant, payload) SELECT 1 + i % 2, CASE WHEN i <= 4 THEN 'fail' END FROM generate_series(1, 6) AS i"
);
wait_for($node, 'SELECT count(*) = 2 FROM done', '.. also if each delivery has a new worker');
sql('ALTER SYSTEM RESET ruststream.max_worker_memory');
$node->reload;

make_queue('');
sql(<<'SQL');
CREATE TABLE statements (number serial);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.statements DEFAULT VALUES; RETURN NULL; END';
CREATE TRIGGER note AFTER DELETE ON jobs EXECUTE FUNCTION note();
SQL
publish('1 + i % 5', 10);
wait_for($node, 'SELECT count(*) = 10 FROM statements', "the queue's statement trigger fires for each ack");

sql(<<'SQL');
SELECT make(', workers => 2', ', partition_key_column => ''key''); CREATE INDEX ON jobs (key, id', 'id');
INSERT INTO jobs (tenant, key) SELECT 1 + i % 5, 'one' FROM generate_series(1, 30) AS i;
SQL
wait_until_empty($node, 'jobs');
is(sql('SELECT array_agg(id ORDER BY number) = array_agg(id ORDER BY id) FROM done'),
	't', 'the tasks of a partition key keep their order across leaves');

sql(<<'SQL');
CREATE TABLE ranked (id serial, priority int NOT NULL DEFAULT 0, PRIMARY KEY (id, priority)) PARTITION BY LIST (priority);
CREATE TABLE ranked_2 PARTITION OF ranked FOR VALUES IN (2);
CREATE TABLE ranked_1 PARTITION OF ranked FOR VALUES IN (1);
CREATE INDEX ON ranked (priority, id);
CREATE FUNCTION rank_it(ranked) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.attach_queue('ranked', 'id', priority_column => 'priority', delete_finished => true);
SELECT ruststream.subscribe('ranked', 'ranked', 'rank_it', workers => 0);
INSERT INTO ranked (priority) VALUES (2), (1);
CALL ruststream.drain('ranked', 1);
SQL
is(sql('SELECT priority FROM ranked'), 2, 'priorities hold in a queue that is partitioned by them');

done_testing();
