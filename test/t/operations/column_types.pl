# After a migration has changed a type, each kind of worker has the effect of a new session.  Both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('column_types', views => 1, conf => 'autovacuum = off');
my $database;

$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE plain OWNER app; GRANT CREATE ON DATABASE postgres TO app');
$node->safe_psql('plain', slurp_file(plain_script()), extra_params => [ '-U', 'app' ]);
sql_connects_to($node, role => 'app', database => \$database, setup => 'SET client_min_messages = warning');

# The handler stores 1.2345 through one variable of each kind.  Each has a table of its own, to test it separately.
my $objects = <<'SQL';
CREATE SCHEMA app;
CREATE TABLE result (task int, kind text, value text, pid int DEFAULT pg_backend_pid());
CREATE TABLE direct (amount numeric(9, 2));
CREATE TABLE whole_row (amount numeric(9, 2));
CREATE TABLE "Called One" ("The Amount" numeric(9, 2));
CREATE TABLE fired (amount numeric(9, 2));
CREATE TABLE assigned (amount numeric(9, 2));
CREATE TABLE swapped (amount numeric(9, 2));
CREATE TABLE dropped (amount numeric(9, 2));
CREATE TYPE pair AS (amount numeric(9, 2));
CREATE DOMAIN price AS numeric(9, 2);
CREATE FUNCTION called() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	a App . "Called One"."The Amount" % type := 1.2345; -- a stray " must not hide it
BEGIN
	RETURN a;
END $$;
CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
	a fired.amount%TYPE := 1.2345;
BEGIN
	RETURN ROW(a)::fired;
END $$;
CREATE TRIGGER fire BEFORE INSERT ON fired FOR EACH ROW EXECUTE FUNCTION fire();
CREATE FUNCTION assign() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.amount := 1.2345; RETURN new; END';
CREATE TRIGGER assign BEFORE INSERT ON assigned FOR EACH ROW EXECUTE FUNCTION assign();
CREATE FUNCTION store(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	a direct.amount%TYPE := 1.2345;
	r whole_row%ROWTYPE;
	s swapped.amount%TYPE := 1.2345;
	o dropped%ROWTYPE;
	c pair;
	d price := 1.2345;
BEGIN
	r.amount := 1.2345;
	o.amount := 1.2345;
	c.amount := 1.2345;
	WITH f AS (INSERT INTO fired DEFAULT VALUES RETURNING amount),
		n AS (INSERT INTO assigned DEFAULT VALUES RETURNING amount)
	INSERT INTO result (task, kind, value)
	SELECT task::int, v.* FROM f, n, LATERAL (VALUES ('%TYPE', a::text), ('%ROWTYPE', r.amount::text),
		('a called function', called()), ('a trigger', f.amount::text), ('a field of NEW', n.amount::text),
		('a replaced table', s::text), ('a composite type', c.amount::text), ('a replaced domain', d::text),
		('a replaced row type', o.amount::text)) AS v;
END $$;
SELECT ruststream.create_queue('jobs');
SQL
my $wide = 'numeric(11, 4)';
my @migrations = (
	[ '%TYPE', "ALTER TABLE direct ALTER amount TYPE $wide" ],
	[ '%ROWTYPE', "ALTER TABLE whole_row ALTER amount TYPE $wide" ],
	[ 'a called function', qq{ALTER TABLE "Called One" ALTER "The Amount" TYPE $wide} ],
	[ 'a trigger', "ALTER TABLE fired ALTER amount TYPE $wide" ],
	[ 'a field of NEW', "ALTER TABLE assigned ALTER amount TYPE $wide" ],
	[ 'a replaced table', "ALTER TABLE swapped RENAME TO former; CREATE TABLE swapped (amount $wide)" ],
	[ 'a replaced row type', "DROP TABLE dropped; CREATE TABLE dropped (amount $wide)" ],
	[ 'a composite type', "ALTER TYPE pair ALTER ATTRIBUTE amount TYPE $wide" ],
	[ 'a replaced domain', "ALTER DOMAIN price RENAME TO old_price; CREATE DOMAIN price AS $wide" ]);
my $tasks = 0;

sub begin_case
{
	my ($workers) = @_;

	sql("DROP SCHEMA IF EXISTS app CASCADE; $objects");
	sql("SELECT ruststream.subscribe('jobs', 'jobs', 'store', workers => $workers)") if defined $workers;
	return;
}

sub publish { return sql("SELECT ruststream.publish('jobs', '" . ++$tasks . "')"); }

# Wait for the last task, and return the value that it has stored for a kind of variable.
sub stored
{
	my ($kind) = @_;

	wait_until($node, "SELECT count(*) > 0 FROM app.result WHERE task = $tasks", 't', $database);
	return sql("SELECT value FROM result WHERE task = $tasks AND kind = '$kind'");
}

# Apply each migration between two tasks.  $deliver adds a task, and runs it unless a worker does.
sub test_migrations
{
	my ($name, $deliver) = @_;

	$deliver->();
	for my $migration (@migrations)
	{
		my ($kind, $statements) = @$migration;
		my $before = stored($kind);

		sql("BEGIN; $statements; COMMIT");
		$deliver->();
		is("$before " . stored($kind), '1.23 1.2345', "$database: $name follows $kind");
	}
	is(sql('SELECT count(DISTINCT pid) FROM result'), 1, '.. all in one session');
	is(sql('SELECT count(*) FROM ruststream.failure'), 0, '.. and without a failure');
	return;
}

sub test_sessions
{
	my $session = $node->open_session($database, 'app');

	for my $call ("ruststream.drain('jobs')", "ruststream_internal.serve('jobs', 1, NULL)")
	{
		begin_case($call =~ /serve/ && $database eq 'plain' ? 1 : 0);
		test_migrations(
			$call =~ s/\(.*//r,
			sub {
				publish();
				ask($session, "CALL $call") until sql("SELECT count(*) FROM result WHERE task = $tasks") > 0;
			});
	}
	begin_case(0);
	$session->do("CALL ruststream.work('1 day', 'jobs')", { pg_async => PG_ASYNC });
	test_migrations('a long work', \&publish);
	$session->pg_cancel;
	return;
}

# A migration can also commit between two tasks of one time slice.
sub test_migration_between_tasks
{
	my $session = $node->open_session($database, 'app');

	begin_case(undef);
	sql(<<'SQL');
CREATE FUNCTION migrate(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM store(task);
	EXECUTE 'ALTER TABLE direct ALTER amount TYPE numeric(11, 4)';
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'migrate', workers => 0, max_commit_wait => '0');
SQL
	publish() for 1 .. 2;
	ask($session, "CALL ruststream.drain('jobs')");
	is(stored('%TYPE'), '1.2345', "$database: the next task of the same call has the new type");
	return;
}

sub test_other_ddl
{
	my $session = $node->open_session($database, 'app');
	my $versions =
	  "SELECT string_agg(xmin::text, ' ' ORDER BY oid) FROM pg_proc WHERE pronamespace = 'app'::regnamespace";

	begin_case(0);
	sql('CREATE TABLE log (day int) PARTITION BY LIST (day)');
	my $before = sql($versions);
	for my $day (1 .. 2)
	{
		sql("CREATE TEMP TABLE direct (amount int); CREATE TABLE log_$day PARTITION OF log FOR VALUES IN ($day)");
		sql("ALTER TABLE direct ADD note_$day text; CREATE INDEX ON direct (amount)");
		publish();
		ask($session, "CALL ruststream.drain('jobs')");
	}
	is(sql($versions), $before, "$database: other DDL leaves the functions alone");
	return;
}

sub test_tenants
{
	my $versions = "SELECT xmin FROM pg_proc WHERE oid = 'south.rounded'::regproc";

	begin_case(0);
	sql(<<"SQL") for qw(north south);
CREATE SCHEMA $_;
SET search_path = $_;
CREATE TABLE rate (amount numeric(9, 2));
CREATE FUNCTION rounded() RETURNS numeric LANGUAGE plpgsql AS 'DECLARE a rate.amount%TYPE := 1; BEGIN RETURN a; END';
SQL
	my $deliver = sub { publish(); sql("CALL ruststream.drain('jobs')"); };

	$deliver->();
	my $before = sql($versions);
	sql("ALTER TABLE north.rate ALTER amount TYPE $wide");
	$deliver->();
	is(sql($versions), $before, "$database: a tenant's migration leaves the copies of other tenants alone");
	sql("ALTER TABLE south.rate ALTER amount TYPE $wide");
	$deliver->();
	isnt(sql($versions), $before, '.. but not its own');
	return;
}

for my $name (qw(postgres plain))
{
	$database = $name;
	test_sessions();
	test_migration_between_tasks();
	test_other_ddl();
	test_tenants();
}

# The plain edition cannot alter another role's function.
{
	$node->safe_psql($database, 'CREATE ROLE worker LOGIN IN ROLE app; ALTER ROLE worker SET role = app');

	my @sessions = map { $node->open_session($database, $_) } qw(app worker app);
	my $drain = "CALL ruststream.drain('jobs')";

	begin_case(1);
	$node->safe_psql($database, 'ALTER FUNCTION app.called OWNER TO CURRENT_USER');
	for my $session (@sessions)
	{
		publish();
		ask($session, $drain);
	}
	sql($migrations[2][1]);
	publish();
	ask($sessions[0], 'DISCARD ALL');
	ok(!eval { ask($sessions[0], $drain); 1 }, 'an old session refuses a function that it cannot alter');
	like($sessions[0]->errstr, qr/outdated types for function app.called\(\).*Connect again/s, '.. with a hint');
	{
		local $SIG{__WARN__} = sub { };
		ok(!eval { ask($sessions[1], "CALL ruststream_internal.serve('jobs', 1, NULL)"); 1 } && !$sessions[1]->ping,
			'the session of a worker ends instead');
	}
	is(sql('SELECT attempt FROM jobs WHERE processed_at IS NULL'), 1, '.. and the task waits');
	sql($drain, new_session => 1);
	is(stored('a called function'), '1.2345', 'a new session delivers it');
	$node->safe_psql($database, 'ALTER FUNCTION app.called COST 1');
	publish();
	ask($sessions[2], $drain);
	is(stored('a called function'), '1.2345', 'an old session continues after the owner has altered the function');
}

$database = 'postgres';
begin_case(1);
test_migrations('a background worker', \&publish);

# The second migration waits for the first one's version of the handler, and must still give it another one.
{
	my ($first, $second) = map { $node->open_session($database, 'app') } 1 .. 2;
	my $version = "SELECT xmin FROM pg_proc WHERE oid = 'store'::regproc";

	begin_case(1);
	ask($second, "BEGIN; $migrations[3][1]");
	ask($first, "BEGIN; $migrations[5][1]");
	$second->do($migrations[0][1], { pg_async => PG_ASYNC });
	wait_until($node, "SELECT cardinality(pg_blocking_pids($second->{pg_pid})) > 0");
	ask($first, 'COMMIT');
	ok($second->pg_result, 'two migrations can concern one function at the same time');
	isnt(ask($second, $version), ask($first, $version), '.. and each gives it a new version');
	ask($second, 'COMMIT');
}

begin_case(1);
$node->safe_psql('postgres', <<'SQL');
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO app.ddl_log VALUES (TG_TAG); END';
CREATE EVENT TRIGGER audit ON ddl_command_end WHEN TAG IN ('ALTER TABLE', 'ALTER ROUTINE') EXECUTE FUNCTION audit();
ALTER EVENT TRIGGER audit ENABLE ALWAYS;
SQL
sql("CREATE TABLE ddl_log (tag text); $migrations[0][1]");
is(sql('TABLE ddl_log'), 'ALTER TABLE', "a user's event trigger sees only the migration, even with ENABLE ALWAYS");
$node->safe_psql('postgres', 'DROP EVENT TRIGGER audit');

begin_case(undef);
sql(<<'SQL');
CREATE TABLE item (id int PRIMARY KEY);
CREATE FUNCTION changed(id int) RETURNS void LANGUAGE sql AS 'SELECT store(to_jsonb(id))';
SELECT ruststream.on_change('item', 'changed', backfill => false);
SQL
test_migrations('on_change', sub { sql('INSERT INTO item VALUES (' . ++$tasks . ')'); });

done_testing();
