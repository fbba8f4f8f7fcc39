# Dumps, restores and repeated deployments by roles that are not superusers.  The commands come from
# docs/operations/production.md.  copies.pl checks that copies do not deliver.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node =
  new_node('dumps', preload => 'views', extension => 0, conf => "log_statement = none\nruststream.workers = off");
my ($save, $restore) = (slurp_file(source_dir() . '/docs/operations/production.md') =~ /^## Dumps\n(.*?)^## /ms)[0] =~
  /^```sh\n(.*?)^```/msg;
my $directory = PostgreSQL::Test::Utils::tempdir();
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
my $claim = q{SELECT payload FROM ruststream.claim('outside') AS c, ruststream.settle('outside', c.id)};

sql_connects_to($node);

sub error_of
{
	return eval { ask_as(@_); 'no error' } // $@;
}

sub shell
{
	my ($role, $commands, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	local $ENV{PGUSER} = $role;
	return $node->command_ok([ 'sh', '-ec', "cd '$directory'\n$commands" ], $what);
}

# Run the subscription "index" after these statements.  Return the keys that its function has got, and its state.
sub handled
{
	my ($role, $database, $statements) = @_;

	ask_as($role, $database, $_) for $statements, "SELECT ruststream.run_pending('index')";
	return ask_as(
		$role, $database,
		q{SELECT string_agg(DISTINCT id::text, ' '), min(zone), (SELECT state FROM ruststream.status WHERE subscription = 'index')
		FROM "My shop".seen});
}

sub create_database
{
	my ($name, $owner) = @_;

	ask_as($superuser, 'postgres', "CREATE DATABASE $name OWNER $owner STRATEGY file_copy");
	ask_as($superuser, $name, 'CREATE EXTENSION ruststream_derive CASCADE');
	return;
}

# Return all stored definitions, without the values that belong to one database or role.
sub stored
{
	return ask_as($superuser, $_[0], <<'SQL');
SELECT (to_jsonb(q) - 'column_numbers')::text FROM ruststream_internal.queue AS q
UNION ALL
SELECT (to_jsonb(s) - '{id, handler, handler_oid, handler_owner, owner, database, catalog, system_identifier}'::text[]
		|| jsonb_build_object('handler', handler_oid::regprocedure,
		'transactional', transactional IS NOT FALSE, 'coalescing', coalescing IS TRUE))::text
FROM ruststream_internal.subscription AS s
UNION ALL
SELECT s::text FROM ruststream.sources AS s
UNION ALL
SELECT concat_ws(' ', name, schedule, time_zone, catch_up) FROM ruststream.schedule WHERE schedule IS NOT NULL
UNION ALL
SELECT oid::regclass::text FROM pg_class WHERE relnamespace = '"My shop"'::regnamespace
UNION ALL
SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
ORDER BY 1
SQL
}

ask_as($superuser, 'postgres', 'CREATE ROLE app LOGIN; CREATE ROLE heir LOGIN; CREATE ROLE other LOGIN');
create_database('shop', 'app');
ask_as('app', 'shop', <<'SQL');
CREATE SCHEMA "My shop";
CREATE TABLE "My shop".item (gone int, id int PRIMARY KEY, stock int, "it's" text);
ALTER TABLE "My shop".item DROP gone;
INSERT INTO "My shop".item VALUES (1, 500, 'old');
CREATE TABLE "My shop".mail (key uuid PRIMARY KEY, body text, sent timestamptz);
CREATE FUNCTION "My shop".handle(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE TABLE "My shop".tag (item int, word text) PARTITION BY LIST (word);
CREATE TABLE "My shop".other_tag PARTITION OF "My shop".tag DEFAULT;
CREATE TABLE "My shop".seen (id int, zone text);
CREATE FUNCTION "My shop".old_name(int) RETURNS void LANGUAGE sql AS $$INSERT INTO "My shop".seen VALUES ($1, current_setting('TimeZone'))$$;
CREATE FUNCTION "My shop".tick() RETURNS void LANGUAGE sql AS '';
SQL
my $create_queues = <<'SQL';
SELECT ruststream.create_queue('"My shop".jobs', partition_key => true, isolation => 'READ COMMITTED', unique_key => true, retention => '90 min');
SELECT ruststream.create_queue('"My shop".leased', 'lease', groups => true, fifo => true, payload_type => 'text');
SELECT ruststream.create_queue('"My shop".locked', 'advisory_lock', lock_key => 'it''s\{id}');
SQL
ask_as('app', 'shop', $create_queues . <<'SQL');
SELECT ruststream.attach_queue('"My shop".mail', 'key', payload_column => 'body', processed_at_column => 'sent');
SELECT ruststream.subscribe('outside', '"My shop".jobs', NULL);
CREATE FUNCTION "My shop".handle_all("My shop".leased[]) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('batch', '"My shop".leased', '"My shop".handle_all', '*', workers => 0, batch_size => 7, transactional => false, dead_letter => 'dead', lease => '1 min', on_error => 'retry_after');
SET TimeZone = 'Asia/Tokyo';
SELECT ruststream.on_change('"My shop".item', '"My shop".old_name', name => 'index', columns => '{it''s}', backfill => false, timeout => '1 day');
SELECT ruststream.on_change('"My shop".tag', '"My shop".old_name', name => 'index', key_query => 'SELECT item FROM changed', min_interval => '1 ms');
RESET TimeZone;
ALTER FUNCTION "My shop".old_name RENAME TO reindex;
SELECT ruststream.alter_subscription('index', poll_interval => '3 s');
SELECT ruststream.schedule('nightly', '0 3 * * *', '"My shop".tick', 'Europe/Berlin', true, NULL, false, 3, 'discard', '2 s', 'linear', '5 min', '1 h');
SELECT ruststream.alter_subscription('nightly', workers => 0), ruststream.run_now('nightly');
SET search_path = "My shop";
SELECT ruststream.subscribe('it''s paused', 'jobs', 'handle', workers => 3, max_attempts => 4, on_error => 'retry',
	on_decode_error => 'discard', retry_delay => '1.5 s', backoff => 'constant', max_retry_delay => '1 mon', timeout => '9 s',
	poll_interval => '20 ms', deliveries_per_commit => 5, max_commit_wait => '3 ms', coalescing => true,
	rate_period => '2 s', shares_rows => true);
SELECT ruststream.pause('it''s paused');
RESET search_path;
SELECT ruststream.schedule('resting', '@yearly', '"My shop".tick'), ruststream.pause('resting');
SELECT ruststream.alter_subscription('resting', on_decode_error => 'discard');
SELECT ruststream.publish('"My shop".jobs', '1');
UPDATE "My shop".item SET "it's" = 'new';
INSERT INTO "My shop".tag VALUES (7);
DELETE FROM "My shop".tag;
SQL
my $original = stored('shop');

# ------------------------------------------------------------------------ dumps

shell('app', $save, 'the owner of the database dumps it, and saves its definitions');
is( ask_as(
		'app',
		'shop',
		"SELECT count(*), count(*) FILTER (WHERE relrowsecurity) FROM pg_extension JOIN pg_class AS c ON c.oid = ANY (extconfig)"
		  . " WHERE has_table_privilege(c.oid, 'SELECT')"),
	'3|0',
	'the owner may read all dumped tables, and none has row-level security');
is(ask_as('app', 'shop', <<'SQL'), '', 'the owner can do nothing else with them');
SELECT relname FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream' AND CASE relkind
	WHEN 'r' THEN has_table_privilege(oid, 'DELETE, TRUNCATE, TRIGGER')
		OR has_any_column_privilege(oid, 'INSERT, UPDATE, REFERENCES, SELECT WITH GRANT OPTION')
	WHEN 'S' THEN has_sequence_privilege(oid, 'USAGE, UPDATE') END
SQL
like(
	error_of('other', 'shop', 'TABLE ruststream_internal.subscription'),
	qr/permission denied/,
	'other roles cannot read them');
is(ask_as('other', 'shop', 'SELECT ruststream.definitions()'), '', 'a role gets no definitions of another role');
unlike(
	ask_as($superuser, 'shop', 'SELECT ruststream.definitions()'),
	qr/subscribe|on_change|schedule/,
	'a superuser gets no statement that would take over a subscription');

# --------------------------------------------------------------------- restores

create_database('new_shop', 'heir');
shell('heir', $restore, 'another role restores the dump, and runs the definitions');
is(stored('new_shop'), $original, 'the restored database has the same definitions');
is(ask_as('heir', 'new_shop', $claim), '1', 'the restored task is delivered');
is(handled('heir', 'new_shop', 'INSERT INTO "My shop".item VALUES (2)'),
	'2|Asia/Tokyo|unserved', 'new changes are handled with the stored settings');

create_database('empty_shop', 'app');
shell(
	'app',
	"pg_dump --schema-only --format=custom --file=schema.dump shop\n" . $restore =~ s/shop\.dump/schema.dump/gr =~
	  s/new_shop/empty_shop/gr =~ s/^psql.*//mr,
	'the owner dumps and restores only the schema');
like(ask_as('app', 'empty_shop', $create_queues . q{SELECT ruststream.publish('"My shop".jobs', '1')}),
	qr/^\d+$/, 'create_queue attaches the restored tables');
my $definitions = slurp_file("$directory/definitions.sql");
ask_as('app', 'empty_shop', $definitions);
is(stored('empty_shop'), $original, 'the definitions complete the restored schema');

foreach my $arguments (
	"'lease', groups => true, unique_key => true, payload_type => 'text'",
	"groups => true, payload_type => 'text'",
	"'lease', groups => true")
{
	like(
		error_of('app', 'shop', qq{SELECT ruststream.create_queue('"My shop".leased', $arguments)}),
		qr/already exists with other columns/,
		"create_queue refuses a table that does not fit $arguments");
}

# ------------------------------------------------------------------ deployments

ask_as($superuser, 'shop', q{UPDATE ruststream_internal.subscription SET quarantined = '{99}' WHERE name = 'outside'});
my $times = 'SELECT s FROM ruststream.schedule AS s ORDER BY 1';
my @before = (stored('shop'), ask_as('app', 'shop', $times));
my $writer = $node->open_session('shop', 'app');
$writer->do(
	q{BEGIN; LOCK "My shop".item, "My shop".tag, "My shop".jobs, "My shop".leased, "My shop".locked, "My shop".mail
	IN ROW EXCLUSIVE MODE; INSERT INTO "My shop".item VALUES (3); SELECT ruststream.publish('"My shop".jobs', '2')}
);
is(error_of('app', 'shop', "SET lock_timeout = 1; $create_queues $definitions"),
	'no error', 'repeated definitions do not conflict with an open writer');
is_deeply([ stored('shop'), ask_as('app', 'shop', $times) ], \@before, 'they change nothing');
like(
	error_of(
		'app', 'shop',
		q{SET lock_timeout = 1; SELECT ruststream.on_change('"My shop".item', '"My shop".reindex', name => 'index')}),
	qr/lock timeout/,
	'a call that follows other columns waits for the writer');
$writer->disconnect;

# ----------------------------------------------------------------------- copies

my $stopped =
  q{SELECT string_agg(subscription || ' ' || state, ', ' ORDER BY subscription) FROM ruststream.status WHERE state IN ('copied', 'paused')};

ask_as($superuser, 'postgres', 'CREATE DATABASE clone TEMPLATE shop OWNER app STRATEGY file_copy');
like(error_of('app', 'clone', $_), qr/"outside" must be resumed first/, "in a copy, $_ asks for resume")
  foreach q{SELECT ruststream.claim('outside')}, q{CALL ruststream.wait('outside', '1 s')};
ask_as('other', 'clone', 'SELECT ruststream.resume()');
is(ask_as('app', 'clone', 'SELECT DISTINCT state FROM ruststream.status'),
	'copied', 'resume() starts no subscription of another role');
is( ask_as('app', 'clone', "SELECT ruststream.resume(); $stopped"),
	"it's paused paused, resting paused",
	'resume() starts all copies, and keeps pauses');
is(ask_as('app', 'clone', $claim), '1', 'claim then returns the task');

# A restore may also leave out triggers.
ask_as($superuser, 'postgres', 'CREATE DATABASE untriggered TEMPLATE shop OWNER app STRATEGY file_copy');
is( handled(
		'app',
		'untriggered',
		'DROP TRIGGER ruststream_index_changes ON "My shop".item; INSERT INTO "My shop".item VALUES (4); SELECT ruststream.resume()'
	),
	'1 4 7|Asia/Tokyo|unserved',
	'resume() creates a missing trigger, and asks for all keys');

ask_as($superuser, 'clone',
	"UPDATE ruststream.schedule SET run_at = now(), due = now(), paused_at = now() - interval '1 day' WHERE id = 'resting'"
);
is( ask_as('app', 'clone',
		"SELECT ready, waiting, oldest IS NULL FROM ruststream.status WHERE subscription = 'resting'") =~ s/t$/1/r,
	'0|1|1',
	'a run that falls into a pause is not ready');

# A dropped handler stops only its own subscription, even if another function has its name.
ask_as($superuser, 'postgres', 'CREATE DATABASE damaged TEMPLATE shop OWNER app STRATEGY file_copy');
my @outcome = $node->psql('damaged', <<"SQL", extra_params => [ '-U', 'app' ]);
DROP FUNCTION "My shop".handle;
CREATE FUNCTION "My shop".handle(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.resume() \\gset
$stopped;
SQL
is($outcome[1], "it's paused copied, resting paused", 'resume() starts the subscriptions that have a handler');
like($outcome[2], qr/WARNING: +subscription "it's paused" was not resumed: function/, 'it warns of the other one');
@outcome = $node->psql('damaged', 'SELECT ruststream.definitions()', extra_params => [ '-U', 'app' ]);
like(
	$outcome[2],
	qr/\A.*WARNING: +the handler of subscription "it's paused" does not exist\n(DETAIL|HINT)(?!(?s:.*)WARNING)/,
	'definitions() warns of it, too');
is(error_of('app', 'damaged', $outcome[1]), 'no error', 'the definitions run without it');
ask_as('app', 'damaged', q{CREATE FUNCTION "My shop".handle("My shop".jobs) RETURNS void LANGUAGE sql AS ''});
like(
	ask_as('app', 'damaged', 'SELECT ruststream.definitions()'),
	qr/^SELECT .*handle\("My shop".jobs\)/m,
	'they name a successor that takes the row');

# The restored table numbers its columns differently, because one was dropped.
shell(
	$superuser,
	'pg_restore --clean --single-transaction --dbname=shop shop.dump',
	'a superuser restores the dump into the same database');
is(ask_as('app', 'shop', 'SELECT DISTINCT state FROM ruststream.status'),
	'copied', 'the restored subscriptions are copies');
my $resumer = ask_as('app', 'shop', 'SELECT pg_current_xact_id() FROM ruststream.resume()');
is(stored('shop'), $original, 'they have the same definitions');
is(ask_as($superuser, 'shop', 'SELECT DISTINCT writer, origin_xid FROM ruststream_internal.change'),
	"$resumer|$resumer", 'restored entries have no former transaction ids');
is( handled('app', 'shop', 'INSERT INTO "My shop".item VALUES (2, 600)'),
	'1 2 7|Asia/Tokyo|unserved',
	'the restored changes are handled, and new ones are recorded with the right column');

shell(
	'app',
	$restore =~ s/new_shop/shop/gr =~ s/--no-owner/--clean/r,
	'the owner restores the dump into the same database');
is(stored('shop'), $original, 'the database again has the same definitions');

# ------------------------------------------------------------ the plain edition

ask_as($superuser, 'postgres', "CREATE DATABASE $_ OWNER app STRATEGY file_copy") foreach qw(plain empty_plain);
ask_as('app', 'plain', slurp_file(plain_script()));
# The subscription "outside" gets another id when the definitions run.
ask_as('app', 'plain', <<'SQL');
SELECT ruststream.create_queue('jobs');
SELECT ruststream.subscribe('gone', 'jobs', NULL), ruststream.unsubscribe('gone');
SELECT ruststream.subscribe('outside', 'jobs', NULL), ruststream.pause('outside');
SQL
$definitions = ask_as('app', 'plain', 'SELECT ruststream.definitions()');
shell(
	'app',
	'pg_dump --schema-only plain | psql -Xq -v ON_ERROR_STOP=1 empty_plain',
	'plain: the owner dumps and restores the schema');
is(ask_as('app', 'empty_plain', "$definitions SELECT ruststream.definitions()"),
	$definitions, 'plain: the definitions complete it');
$writer = $node->open_session('empty_plain', 'app');
$writer->do(q{BEGIN; SELECT ruststream.publish('jobs', '1')});
is( ask_as(
		'app',
		'empty_plain',
		"SET lock_timeout = 1; SELECT ruststream.create_queue('jobs'), ruststream.subscribe('outside', 'jobs', NULL); $stopped"
	),
	'outside paused',
	'plain: a repeated call keeps the pause');
is(error_of('app', 'empty_plain', "SET lock_timeout = 1; $definitions"),
	'no error', 'plain: repeated definitions do not conflict with an open writer');
$writer->do('COMMIT');
like(
	error_of('app', 'plain', q{SELECT ruststream.create_queue('jobs', unique_key => true)}),
	qr/already exists with other columns/,
	'plain: create_queue refuses a table that does not fit');
ask_as($superuser, 'postgres', 'CREATE DATABASE plain_clone TEMPLATE plain STRATEGY file_copy');
like(
	error_of('app', 'plain_clone', q{SELECT ruststream.claim('outside')}),
	qr/must be resumed first/,
	'plain: in a copy, claim asks for resume');
is( ask_as('app', 'plain_clone', "SELECT ruststream.resume(); $stopped"),
	'outside paused',
	'plain: resume() starts all copies, and keeps pauses');
$writer->disconnect;

# --------------------------------------------------------- the order of loading

# Resume a restored database, and change a source.  Return its definitions and states, and the results of its deliveries.
sub outcome_of
{
	my ($database, $result) = @_;
	my $session = $node->open_session($database, 'app');

	return join "\n", map { RuststreamNode::rows_of($session, $_) } 'SELECT ruststream.resume()',
	  q{SELECT ruststream.resume(name) FROM ruststream.subscriptions WHERE name = 'item_copy'},
	  'INSERT INTO item VALUES (3)',
	  'SELECT FROM ruststream.run_pending()', 'SELECT ruststream.definitions()',
	  'SELECT subscription, state FROM ruststream.status ORDER BY 1',
	  'SELECT name, next_time FROM ruststream.schedules', $claim, "SELECT DISTINCT id FROM $result ORDER BY 1";
}

# pg_restore --jobs loads our tables in any order.  A serial restore loads the subscriptions last.
foreach my $edition (qw(extension plain))
{
	my ($name, $dump) = ("loaded_$edition", "$directory/$edition.dump");
	# The plain edition follows no table.
	my $result = $edition eq 'plain' ? 'item' : '(TABLE seen INTERSECT TABLE item_copy) AS r';

	ask_as($superuser, 'postgres', "CREATE DATABASE $_ OWNER app STRATEGY file_copy")
	  foreach $name, map { "${name}_$_" } qw(jobs backward data);
	$edition eq 'plain'
	  ? ask_as('app', $name, slurp_file(plain_script()))
	  : ask_as($superuser, $name, 'CREATE EXTENSION ruststream_derive CASCADE');
	ask_as('app', $name, <<'SQL');
CREATE TABLE item (id int PRIMARY KEY);
CREATE TABLE seen (id int);
CREATE VIEW item_view AS TABLE item;
CREATE FUNCTION see(int) RETURNS void LANGUAGE sql AS 'INSERT INTO seen VALUES ($1)';
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('outside', ruststream.create_queue('jobs'), NULL), ruststream.publish('jobs', '1');
SELECT ruststream.schedule('yearly', '@yearly', 'tick');
SQL
	ask_as('app', $name,
		q{SELECT ruststream.on_change('item', 'see'), ruststream.derive('item_copy', 'item_view', key => '{id}')})
	  if $edition ne 'plain';
	ask_as('app', $name, $_) foreach 'SELECT ruststream.run_pending()', 'INSERT INTO item VALUES (1), (2)';
	command_checks_all([ 'pg_dump', '--format=custom', "--file=$dump", $node->connstr($name) ],
		0, [], [qr/\A\z/], "$edition: pg_dump does not warn");
	my $expected = outcome_of($name, $result);
	like($expected, qr/\n1\n1\n2\n3\z/, "$edition: the original delivers its task and its changes");

	shell($superuser, "pg_restore --jobs=3 --dbname=${name}_jobs $dump", "$edition: pg_restore --jobs succeeds");
	is(outcome_of("${name}_jobs", $result), $expected, "$edition: its result works like the original");

	# Now our triggers exist before the rows, and monitoring reads the views while the subscriptions lack all other rows.
	my @entries = reverse grep { / (TABLE DATA|SEQUENCE SET) / } `pg_restore --list $dump`;
	my $restore_into = "pg_restore --dbname=${name}_backward $dump";
	append_to_file("$dump.first", join '', grep { / (subscription|dumped) / } @entries);
	append_to_file("$dump.rest", join '', grep { !/ (subscription|dumped) / } @entries);
	shell(
		$superuser,
		"$restore_into --schema-only\n$restore_into --use-list=$dump.first",
		"$edition: subscriptions can be loaded first");
	like(
		ask_as(
			'app', "${name}_backward", 'TABLE ruststream.schedules; TABLE ruststream.sources; TABLE ruststream.status'),
		qr/^yearly\|copied\|/m,
		"$edition: the views work meanwhile");
	shell($superuser, "$restore_into --use-list=$dump.rest", "$edition: the other tables can be loaded backward");
	is(outcome_of("${name}_backward", $result), $expected, "$edition: that result works like the original, too");

	shell(
		$superuser,
		"pg_restore --dbname=${name}_data --schema-only $dump",
		"$edition: the schema can be restored alone");
	like(
		error_of('app', "${name}_data", 'CALL ruststream.wait_for()'),
		qr/not recorded.*ruststream\.derive.*ruststream\.definitions\(\)/s,
		"$edition: wait_for then fails, and names the remedy") if $edition ne 'plain';
	shell(
		$superuser,
		"pg_restore --dbname=${name}_data --data-only --disable-triggers $dump",
		"$edition: the data can follow, with disabled triggers");
	is(outcome_of("${name}_data", $result), $expected, "$edition: that works like the original");
	next if $edition eq 'plain';

	# Such a restore sends these commands for a source.  Now its subscriptions are running.
	append_to_file("$dump.more",
		"ALTER TABLE item DISABLE TRIGGER ALL;\nCOPY item FROM stdin;\n4\n\\.\nALTER TABLE item ENABLE TRIGGER ALL;\n");
	shell(
		$superuser,
		"psql -Xq -v ON_ERROR_STOP=1 -f $dump.more ${name}_data",
		"$edition: a source is loaded without its triggers");
	ask_as('app', "${name}_data", 'SELECT ruststream.run_pending()');
	is( ask_as(
			'app',
			"${name}_data",
			"SELECT max(id), (SELECT string_agg(subscription, ' ') FROM ruststream.status WHERE state = 'broken') FROM $result"
		),
		'4|see',
		"$edition: its rows are handled, and only on_change needs a refresh");
}

# ----------------------------------------------------------- materialized views

# The query of "total" relies on a primary key, so a restore creates it after all rows.  It is a target and a source.
ask_as($superuser, 'postgres', "CREATE DATABASE $_ OWNER app STRATEGY file_copy")
  foreach qw(stored stored_jobs stored_schema);
ask_as($superuser, 'stored', 'CREATE EXTENSION ruststream_derive CASCADE');
ask_as('app', 'stored', <<'SQL');
SET TimeZone = 'Asia/Tokyo';
CREATE TABLE item (id int PRIMARY KEY, at timestamptz DEFAULT '2026-01-01 23:00 UTC');
INSERT INTO item VALUES (1);
CREATE MATERIALIZED VIEW first_name AS SELECT id, extract(day FROM at) AS day FROM item GROUP BY id;
CREATE MATERIALIZED VIEW above AS SELECT day, count(*) FROM first_name GROUP BY day;
CREATE MATERIALIZED VIEW dropped AS TABLE item;
SELECT ruststream.derive('first_name'), ruststream.derive('above'), ruststream.derive('dropped');
ALTER MATERIALIZED VIEW first_name RENAME TO total;
DROP MATERIALIZED VIEW dropped;
CREATE MATERIALIZED VIEW dropped AS TABLE item;
SQL
$definitions = ask_as('app', 'stored', 'SET client_min_messages = error; SELECT ruststream.definitions()');
my $followed = q{INSERT INTO item VALUES (2); SELECT FROM ruststream.run_pending('above');
	SELECT *, (SELECT count(*) FROM pg_index WHERE indrelid = 'total'::regclass) FROM above};

shell(
	$superuser,
	"pg_dump --format=custom --file=stored.dump stored\nPGTZ=UTC pg_restore --jobs=2 --dbname=stored_jobs stored.dump\n"
	  . 'pg_restore --schema-only --dbname=stored_schema stored.dump',
	'derived materialized views are restored');
is(ask_as('app', 'stored_jobs', 'SET client_min_messages = error; SELECT ruststream.definitions()'),
	$definitions, 'they have their definitions');
ask_as('app', 'stored_jobs', 'SELECT ruststream.resume()');
is(ask_as('app', 'stored_jobs', $followed), '2|2|1', 'after resume, they follow their sources, in their own time zone');
is(ask_as('app', 'stored_jobs', q{SELECT subscription FROM ruststream.status ORDER BY 1}),
	"above\ntotal", 'a dropped one has no subscription');
like(
	($node->psql('stored_schema', "CALL ruststream.wait_for('above')"))[2],
	qr/HINT: .*schema-only restore.*definitions/,
	'after a restore of the schema, wait_for has the remedy for a view that reads only materialized views');
ask_as('app', 'stored_schema', $definitions);
is(ask_as('app', 'stored_schema', $followed),
	'2|1|1', 'after a restore of the schema, the definitions populate them, and add no index');

# ------------------------------------------------------ restores without owners

ask_as($superuser, 'postgres', 'CREATE DATABASE ownerless STRATEGY file_copy');
shell(
	$superuser,
	'pg_restore --no-owner --dbname=ownerless extension.dump',
	'a superuser restores a dump without its owners');
my %calls = (
	see => q{SELECT ruststream.on_change('item', 'see')},
	item_copy => q{SELECT ruststream.derive('item_copy', 'item_view')});
foreach my $owner (qw(app 0))
{
	ask_as($superuser, 'ownerless', "UPDATE ruststream_internal.subscription SET owner = '$owner'");
	like(
		($node->psql('ownerless', $calls{see}))[2],
		qr/HINT: .*unsubscribe/i,
		"on_change of role $owner: a repeated call names the remedy");
}
ask_as($superuser, 'ownerless', "INSERT INTO item VALUES (5)");
ask_as($superuser, 'ownerless', "SELECT ruststream.unsubscribe('see'); $calls{see}; $calls{item_copy}");
is( ask_as($superuser, 'ownerless', 'SELECT ruststream.run_pending(); TABLE seen INTERSECT TABLE item_copy ORDER BY 1'),
	"1\n2\n5",
	'the remedy works');

# ------------------------------------------------------------- renamed handlers

# Return the definitions' handler in a copy of a database, and the effect of a task that the copy delivers.
sub handler_of_copy
{
	my ($database, $copy) = @_;

	# The plain edition notices a rename when it delivers.
	ask_as('app', $database, "CALL ruststream.drain('renamed')");
	ask_as($superuser, 'postgres', "CREATE DATABASE $copy TEMPLATE $database STRATEGY file_copy");
	my $named = ask_as('app', $copy,
		q{SELECT substring(d FROM 'handler => ''(.*?)[(]') FROM ruststream.definitions() AS d WHERE d LIKE '%''renamed''%'}
	);
	ask_as('app', $copy, $_)
	  for q{SELECT ruststream.resume('renamed'), ruststream.publish('tasks', '1')}, "CALL ruststream.drain('renamed')";
	return "$named " . ask_as('app', $copy, 'TABLE effect');
}

create_database('renamed', 'app');
foreach my $database (qw(renamed plain))
{
	ask_as('app', $database, <<'SQL');
CREATE SCHEMA first;
CREATE TABLE effect (handler text);
CREATE FUNCTION first.work(jsonb) RETURNS void LANGUAGE sql AS $$INSERT INTO effect VALUES ('original')$$;
SELECT ruststream.create_queue('tasks');
SELECT ruststream.subscribe('renamed', 'tasks', 'first.work', workers => 0);
ALTER FUNCTION first.work RENAME TO labour;
ALTER SCHEMA first RENAME TO second;
CREATE SCHEMA first;
CREATE FUNCTION first.work(jsonb) RETURNS void LANGUAGE sql AS $$INSERT INTO effect VALUES ('successor')$$;
SQL
	is( handler_of_copy($database, "${database}_first"),
		'second.labour original',
		"$database: a copy runs the renamed handler, not the function with its old name");
	ask_as('app', $database, 'DROP FUNCTION second.labour');
	is( handler_of_copy($database, "${database}_second"),
		'first.work successor',
		"$database: a copy runs the successor of a dropped handler");
	ask_as('app', $database, <<'SQL');
CREATE FUNCTION first.take(tasks) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.alter_subscription('renamed', 'first.take');
ALTER TABLE tasks RENAME TO chores;
SQL
	ask_as($superuser, 'postgres', "CREATE DATABASE ${database}_third TEMPLATE $database STRATEGY file_copy");
	is(error_of('app', "${database}_third", q{SELECT ruststream.resume('renamed')}),
		'no error', "$database: a copy finds a handler whose argument's type was renamed");
}

done_testing();
