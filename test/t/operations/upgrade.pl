# The upgrade to an invented next version, and the move from the plain SQL edition.  Both must keep the tasks, and end
# with the catalog of a new installation.  Both editions must also have the same interface.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Return one row for each member of the extension, with everything that the scripts define.
my $members = <<'SQL';
SELECT m.identity || E'\n' || concat_ws(E'\n', m.definition, 'comment: ' || obj_description(m.objid, m.catalog), 'rights: ' || m.rights)
FROM (
	SELECT d.classid::regclass::text AS catalog, d.objid,
		pg_describe_object(d.classid, d.objid, 0) AS identity,
		CASE d.classid
			WHEN 'pg_proc'::regclass THEN pg_get_functiondef(d.objid)
			WHEN 'pg_class'::regclass THEN (
				SELECT concat_ws(E'\n', c.relkind, c.relrowsecurity, c.reloptions::text, c.relreplident,
					(SELECT string_agg(concat_ws(' ', a.attnum - (SELECT count(*) FROM pg_attribute AS x
								WHERE x.attrelid = c.oid AND x.attisdropped AND x.attnum < a.attnum),
							a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attidentity,
							pg_get_expr(f.adbin, f.adrelid), a.attacl, col_description(c.oid, a.attnum)), E'\n' ORDER BY a.attnum)
					 FROM pg_attribute AS a LEFT JOIN pg_attrdef AS f ON f.adrelid = a.attrelid AND f.adnum = a.attnum
					 WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
					(SELECT string_agg(concat_ws(' ', o.conname, pg_get_constraintdef(o.oid)), E'\n' ORDER BY o.conname)
					 FROM pg_constraint AS o WHERE o.conrelid = c.oid),
					(SELECT string_agg(pg_get_indexdef(i.indexrelid), E'\n' ORDER BY i.indexrelid::regclass::text)
					 FROM pg_index AS i WHERE i.indrelid = c.oid),
					(SELECT string_agg(concat_ws(' ', pg_get_triggerdef(t.oid), t.tgenabled), E'\n' ORDER BY t.tgname)
					 FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND NOT t.tgisinternal),
					(SELECT string_agg(concat_ws(' ', p.polname, p.polcmd, p.polroles::regrole[], pg_get_expr(p.polqual, c.oid),
							pg_get_expr(p.polwithcheck, c.oid)), E'\n' ORDER BY p.polname)
					 FROM pg_policy AS p WHERE p.polrelid = c.oid),
					CASE WHEN c.relkind = 'v' THEN pg_get_viewdef(c.oid) END,
					(SELECT concat_ws(' ', 'dumped', e.extcondition[array_position(e.extconfig, c.oid)])
					 FROM pg_extension AS e WHERE e.extname ~ '^ruststream' AND c.oid = ANY (e.extconfig)))
				FROM pg_class AS c WHERE c.oid = d.objid)
			WHEN 'pg_type'::regclass THEN (
				SELECT concat_ws(' ', t.typtype,
					(SELECT string_agg(l.enumlabel, ',' ORDER BY l.enumsortorder) FROM pg_enum AS l WHERE l.enumtypid = t.oid),
					(SELECT string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod)), ',' ORDER BY a.attnum)
					 FROM pg_attribute AS a WHERE a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped))
				FROM pg_type AS t WHERE t.oid = d.objid)
			WHEN 'pg_event_trigger'::regclass THEN (
				SELECT concat_ws(' ', t.evtevent, t.evtfoid::regprocedure, t.evtenabled, t.evttags) FROM pg_event_trigger AS t WHERE t.oid = d.objid)
		END AS definition,
		(SELECT string_agg(r::text, ',' ORDER BY r::text) FROM unnest(CASE d.classid
			WHEN 'pg_proc'::regclass THEN (SELECT proacl FROM pg_proc WHERE oid = d.objid)
			WHEN 'pg_class'::regclass THEN (SELECT relacl FROM pg_class WHERE oid = d.objid)
			WHEN 'pg_type'::regclass THEN (SELECT coalesce(typacl, acldefault('T', typowner)) FROM pg_type WHERE oid = d.objid)
			WHEN 'pg_namespace'::regclass THEN (SELECT nspacl FROM pg_namespace WHERE oid = d.objid)
		END) AS r) AS rights
	FROM pg_depend AS d JOIN pg_extension AS e ON e.oid = d.refobjid AND d.refclassid = 'pg_extension'::regclass
	WHERE d.deptype = 'e' AND e.extname ~ '^ruststream') AS m
ORDER BY 1
SQL

# Return one line for each public routine, and for each column of a public table, view or type.
my $interface = <<'SQL';
SELECT concat_ws(' ', prokind, proname, '(' || pg_get_function_arguments(oid) || ')', pg_get_function_result(oid),
	CASE WHEN proisstrict THEN 'STRICT' END)
FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace
UNION ALL
SELECT concat_ws(' ', relkind, relname, attnum, attname, format_type(atttypid, atttypmod))
FROM pg_class AS c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0
WHERE relnamespace = 'ruststream'::regnamespace
UNION ALL
SELECT concat_ws(' ', typtype, typname, enumsortorder, enumlabel)
FROM pg_type AS t LEFT JOIN pg_enum ON enumtypid = t.oid
WHERE typnamespace = 'ruststream'::regnamespace
ORDER BY 1
SQL

sub edit
{
	my ($file, $pattern, $replacement) = @_;
	my $text = slurp_file($file);
	$text =~ s/$pattern/$replacement/ or die "$file does not contain $pattern";
	unlink $file;
	append_to_file($file, $text);
	return;
}

# Install a copy of the source tree into a directory of this test, so that the next version can replace its files.
my ($source, $stage) = map { PostgreSQL::Test::Utils::tempdir() } 1 .. 2;
my $pg_config = $ENV{PG_CONFIG} // 'pg_config';
my @make = ('make', '-s', '-C', $source, "PG_CONFIG=$pg_config", "DESTDIR=$stage");
# Copy only the extension, because other suites build in the rest of src meanwhile.
system_or_bail('env', '-C', source_dir(),
	qw(cp -a --parents Makefile ruststream.control ruststream_derive.control src/backend src/core src/sql), $source);
system_or_bail(@make, 'install', 'plain');
my ($version) = slurp_file("$source/ruststream.control") =~ /^default_version = '(.*)'/m;
my $script = slurp_file("$source/ruststream.sql");

my $node = new_node('upgrade', extension => 0);
my $stage_setting = $node->safe_psql('postgres',
	"SELECT min(name) FROM pg_settings WHERE name IN ('extension_control_path', 'extension_destdir')");
$node->safe_psql('postgres', "CREATE DATABASE $_") for qw(fresh early next);
$node->safe_psql('fresh', 'CREATE EXTENSION ruststream_derive CASCADE');
my $fresh = $node->safe_psql('fresh', $members);
cmp_ok(length $fresh, '>', 10_000, 'the query of the catalog returns something');

# Writers of a followed table must continue to work while the table of the subscriptions has another version.
$node->safe_psql('fresh', <<'SQL');
CREATE TABLE article (id int PRIMARY KEY);
CREATE FUNCTION handle(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('article', 'handle', backfill => false, workers => 0);
SQL
like(
	(   $node->psql(
			'fresh',
			"BEGIN; UPDATE pg_extension SET extversion = '0.2' WHERE extname = 'ruststream'; SELECT ruststream.pause('handle')"
		))[2],
	qr/The extension has version 0\.2\. .*ALTER EXTENSION ruststream UPDATE/s,
	'the library refuses another version whose tables have the same columns');
my $extension_interface = $node->safe_psql('fresh', $interface);
is($node->safe_psql('fresh', <<'SQL'), '1', 'changes are recorded between the two steps of an upgrade');
ALTER TABLE ruststream_internal.subscription ADD COLUMN of_another_version text;
INSERT INTO article VALUES (1);
SELECT unnest(vals) FROM ruststream_internal.change;
SQL

# ------------------------------------------------------------ the plain edition

# Replace the plain SQL edition, which an ordinary role has installed, by the extension.
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
$node->safe_psql('postgres', 'CREATE DATABASE from_plain OWNER app');
$node->safe_psql('from_plain', $script, extra_params => [ '-U', 'app' ]);

# Only C can take "any".
$extension_interface =~ s/^f autonomous .*"any".*\n//m;
is_deeply(
	[ split /\n/, $node->safe_psql('from_plain', $interface) ],
	[ split /\n/, $extension_interface ],
	'both editions have the same signatures, defaults, strictness, types and columns');

$node->safe_psql('from_plain', <<'SQL', extra_params => [ '-U', 'app' ]);
CREATE SCHEMA app;
SET search_path = app;
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE TABLE handled (id bigint);
CREATE FUNCTION handle(task jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS
	'BEGIN INSERT INTO handled VALUES (task.id); RETURN ruststream.ack(); END';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SELECT ruststream.publish('jobs', '{}');
CALL ruststream.drain('jobs');
SELECT ruststream.publish('jobs', '{}');

-- A table that can be followed only after the move.
CREATE TABLE article (id int PRIMARY KEY, title text);
CREATE TABLE indexed (id int PRIMARY KEY, title text);
CREATE FUNCTION index_article(changed int) RETURNS void LANGUAGE sql AS $$
	INSERT INTO indexed SELECT * FROM article WHERE id = changed ON CONFLICT (id) DO UPDATE SET title = excluded.title $$;
INSERT INTO article VALUES (1, 'old'), (3, 'old');

-- Rows that share a run, a schedule, and a queue for workers in other languages.
SELECT ruststream.create_queue('keyed', partition_key => true, retention => '0'), ruststream.create_queue('outside', retention => '0');
CREATE TABLE run (id bigint);
CREATE FUNCTION run(task keyed) RETURNS void LANGUAGE sql AS 'INSERT INTO run VALUES (task.id)';
SELECT ruststream.subscribe('keyed', 'keyed', 'run', coalescing => true), ruststream.subscribe('outside', 'outside', NULL);
INSERT INTO keyed (partition_key) VALUES ('a'), ('a'), ('a');
INSERT INTO outside (payload) VALUES ('1');
CREATE TABLE tick (at timestamptz);
CREATE FUNCTION tick(at timestamptz) RETURNS void LANGUAGE sql AS 'INSERT INTO tick VALUES (at)';
SELECT ruststream.schedule('tick', '1 s', 'tick');
SQL
like(
	(   $node->psql('from_plain',
			<<'SQL'))[2], qr/the plain SQL edition has version 0\.1, but/, 'the move needs the same version');
BEGIN;
CREATE OR REPLACE FUNCTION ruststream.version() RETURNS text RETURN '0.1';
CREATE EXTENSION ruststream VERSION 'plain'; ALTER EXTENSION ruststream UPDATE;
SQL
like(($node->psql('from_plain', <<'SQL'))[2], qr/batch_size cannot be -1/, 'the move checks the options');
BEGIN;
UPDATE ruststream_internal.subscription SET batch_size = -1;
CREATE EXTENSION ruststream VERSION 'plain'; ALTER EXTENSION ruststream UPDATE;
SQL
like(
	($node->psql('fresh', $script))[2],
	qr/ERROR:  this database has the extension ruststream/,
	'the plain SQL edition does not replace the extension');
like(
	($node->psql('from_plain', 'CREATE EXTENSION ruststream_derive CASCADE'))[2],
	qr/has the plain SQL edition.*HINT: .*VERSION 'plain'/s,
	'CREATE EXTENSION names the move');

# The subscriptions have the owner of the schema, even if that has changed.
$node->safe_psql('from_plain',
	'ALTER ROLE app RENAME TO former; CREATE ROLE app LOGIN; REASSIGN OWNED BY former TO app');

# The reader stands for a supervisor that has read the first of its two tables.
my ($mover, $reader) = map { $node->open_session('from_plain') } 1 .. 2;
$mover->do("CREATE EXTENSION ruststream VERSION 'plain'");
$reader->do('BEGIN; TABLE ruststream_internal.subscription');
$mover->do('ALTER EXTENSION ruststream UPDATE', { pg_async => DBD::Pg::PG_ASYNC() });
wait_until($node, "SELECT $reader->{pg_pid} = ANY (pg_blocking_pids($mover->{pg_pid}))");
ok(eval { $reader->do('LOCK ruststream_internal.queue IN ACCESS SHARE MODE NOWAIT') },
	'the move cannot deadlock with the supervisor');
$reader->disconnect;
$mover->pg_result;
$mover->disconnect;
wait_for(
	$node,
	'SELECT count(*) = 2 FROM app.handled',
	'workers deliver the tasks that the plain SQL edition has left',
	't', 'from_plain');
is( $node->safe_psql(
		'from_plain', q{SELECT num_nonnulls(to_regproc('ruststream.derive'), to_regclass('ruststream.sources'))}),
	'0',
	'the move leaves no placeholders');
$node->safe_psql('from_plain', 'CREATE EXTENSION ruststream_derive');
is($node->safe_psql('from_plain', $members),
	$fresh, 'after replacing the plain SQL edition, the catalog is that of a new installation');

sub from_plain { return $node->safe_psql('from_plain', $_[0], extra_params => [ '-U', 'app' ]) }
from_plain(q{SELECT ruststream.on_change('app.article', 'app.index_article')});
from_plain(q{INSERT INTO app.article VALUES (2, 'new'); UPDATE app.article SET title = 'changed' WHERE id = 1});
from_plain(q{CALL ruststream.wait_for('index_article')});
is(from_plain(q{SELECT string_agg(title, ',' ORDER BY id) FROM app.indexed}),
	'changed,new,old', 'on_change works after the move');
wait_for($node, 'SELECT count(*) > 0 FROM app.tick', 'schedules run', 't', 'from_plain');
wait_for(
	$node,
	q{SELECT string_agg(id::text, ',') = '3' FROM app.run},
	'rows that coalesce share a run',
	't', 'from_plain');
is( from_plain(
		q{BEGIN; SELECT ruststream.settle('outside', id) FROM ruststream.claim('outside'); COMMIT; SELECT count(*) FROM app.outside}
	),
	"t\n0",
	'workers in other languages can still claim');
from_plain('DROP TABLE app.article');
is(from_plain(q{SELECT count(*) FROM ruststream.status WHERE subscription = 'index_article'}),
	'0', 'dropping a followed table deletes its subscription');

# ------------------------------------------------------------- the next version

# Invent version 99, which has one more column in ruststream_internal.queue, and install it.
sub install_next_version
{
	edit("$source/$_.control", qr/default_version = \K'.*'/, "'99'") for qw(ruststream ruststream_derive);
	append_to_file("$source/src/sql/view/ruststream_derive--$version--99.sql", '');
	edit("$source/src/backend/catalog/catalog.h", qr/RS_QUEUE_NATTS = /, 'RS_QUEUE_NATTS = 1 + ');
	append_to_file("$source/src/sql/shared/tables.sql",
		"ALTER TABLE ruststream_internal.queue ADD COLUMN invented text;\n");
	append_to_file("$source/src/sql/extension/ruststream--$version--99.sql", <<'SQL');
LOCK TABLE ruststream_internal.subscription, ruststream_internal.queue;
ALTER TABLE ruststream_internal.queue ADD COLUMN invented text;
CREATE OR REPLACE FUNCTION ruststream.version() RETURNS text LANGUAGE sql STABLE PARALLEL SAFE AS $$ SELECT '99'::pg_catalog.text $$;
SQL
	# To save time, compile only the file that compares the library with the tables.
	system_or_bail(
		@make,
		'--assume-old=ruststream.control',
		'--assume-old=src/backend/catalog/catalog.h',
		'--assume-new=src/backend/catalog/catalog.c', 'install');
	return;
}

# Check that a database whose tables do not match the library takes task number $id, but does not deliver it.
sub refuses
{
	my ($database, $id, $library) = @_;
	$node->safe_psql($database, "INSERT INTO jobs (payload) VALUES ('$id')");
	like(
		($node->psql($database, "SELECT ruststream.publish('jobs', '0')"))[2],
		qr/The library has version \Q$library\E\.\nHINT:  Run ALTER EXTENSION ruststream UPDATE/,
		"$database: functions ask for the update");
	return;
}

SKIP:
{
	skip 'this server reads extensions only from its own directory', 1 unless $stage_setting;
	chomp(my ($libraries, $share) = `$pg_config --pkglibdir --sharedir`);
	$node->append_conf(
		'postgresql.conf',
		"dynamic_library_path = '$stage$libraries:\$libdir'\n"
		  . (
			$stage_setting eq 'extension_destdir'
			? "extension_destdir = '$stage'"
			: "extension_control_path = '$stage$share:\$system'"));
	$node->safe_psql('postgres', "DROP DATABASE $_ WITH (FORCE)") for qw(fresh from_plain);
	$node->restart;

	# The database "postgres" follows docs/installing.md.  "early" is updated before the restart.
	my $handled = q{SELECT string_agg(task::text, ',' ORDER BY task) FROM handled};
	for my $database (qw(postgres early))
	{
		$node->safe_psql($database, <<'SQL');
CREATE EXTENSION ruststream_derive CASCADE;
CREATE TABLE handled (task jsonb);
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS
	'INSERT INTO handled VALUES (task); SELECT pg_advisory_xact_lock_shared(1)';
SELECT ruststream.create_queue('jobs', retention => '0');
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SELECT ruststream.publish('jobs', '1');
SQL
		wait_for($node, $handled, "$database: a worker delivers before the upgrade", '1', $database);
	}

	install_next_version();
	$node->safe_psql('postgres', "SELECT ruststream.publish('jobs', '2')");
	wait_for($node, $handled, 'the running server continues with the old library', '1,2');
	$node->safe_psql('early', 'ALTER EXTENSION ruststream UPDATE');
	refuses('early', 2, $version);

	# The restart interrupts the handler of task 3, and task 4 waits behind it.
	my $gate = $node->background_psql('postgres');
	$gate->query_safe(q{SELECT pg_advisory_lock(1); INSERT INTO jobs (payload) VALUES ('3'), ('4')});
	poll_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'advisory'")
	  or die 'no handler is running';
	$node->restart;
	eval { $gate->quit };
	wait_for($node, $handled, 'early: workers deliver the waiting task after the restart', '1,2', 'early');
	refuses('postgres', 5, '99');

	$node->safe_psql('postgres', 'ALTER EXTENSION ruststream UPDATE');
	wait_for($node, $handled, 'after the update, workers deliver each waiting task once', '1,2,3,4,5');
	my $derive =
	  q{CREATE MATERIALIZED VIEW IF NOT EXISTS total AS SELECT count(*) FROM handled; SELECT ruststream.derive('total')};
	like(
		($node->psql('postgres', $derive))[2],
		qr/HINT:  Run ALTER EXTENSION ruststream_derive UPDATE/,
		'views ask for their own update');
	is($node->safe_psql('postgres', "ALTER EXTENSION ruststream_derive UPDATE; $derive"), 'total',
		'they work after it');
	is($node->safe_psql('postgres', 'SELECT count(*) FROM ruststream.failure'),
		'0', 'the upgrade causes no failed attempt');
	$node->safe_psql('next', 'CREATE EXTENSION ruststream_derive CASCADE');
	is( $node->safe_psql('postgres', $members),
		$node->safe_psql('next', $members),
		'after the update, the catalog is that of a new installation');
}

done_testing();
