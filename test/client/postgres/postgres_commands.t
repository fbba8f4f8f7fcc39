# The commands that manage queues on PostgreSQL.  With TEMP_CONFIG, the database postgres has the
# extension.  The database fresh gets the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish eventually program overview);
use JSON::PP;
use ServeTest;
use Test::More;

my ($version) = must('--version') =~ /^ruststream (\S+)/;
my $TIME = qr/\A\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z\z/;
my $NO_VIEWS = qr/ruststream_derive is not installed.*\nhint: Run CREATE EXTENSION ruststream_derive CASCADE/;
my ($database, $url);

sub use_database { ($database) = @_; $url = server()->url($database) =~ s/postgres@/app@/r; return; }
sub sql { return join "\n", server()->sql("dbname=$database user=app", @_); }

# Run a command on the current database, and check its exit code and all of its output.
sub gives
{
	my ($expected, $output, $command, @arguments) = @_;
	my ($code, $out, $err) = run($command, $url, @arguments);
	return ok($code == $expected && "$out$err" =~ $output, "$database: $command @arguments") || diag("$code: $out$err");
}

# -------------------------------------------------------------------- install

use_database('postgres');
gives(0, qr/\Athe extension \Q$version\E is installed, so nothing was changed\n\z/, 'install') if has_extension();

server()->sql('postgres', 'CREATE DATABASE fresh OWNER app', 'CREATE ROLE stranger LOGIN');
use_database('fresh');
sql('CREATE SCHEMA app');
gives(5, qr/not installed.*\nhint: .*ruststream install/, 'status');
gives(5, qr/not installed.*CREATE EXTENSION ruststream,/, qw(why jobs 1));
gives(5, $NO_VIEWS, 'explain');
gives(2, qr/does not take --wal/, 'install', '--wal');
like(
	(run('install', $url =~ s/app@/stranger@/r))[2],
	qr/may not create schemas.*\nhint: .*CREATE SCHEMA ruststream AUTHORIZATION stranger/,
	'install needs the privilege to create a schema');
is((run('status', server()->url('none')))[0], 5, 'a failed connection has its exit code');

server()->sql(
	'fresh',
	q{CREATE FUNCTION public.refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no views'; END $$},
	q{CREATE EVENT TRIGGER refuse ON ddl_command_start WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION public.refuse()});
gives(1, qr/\Aruststream: no views\n\z/, 'install');
is(sql(q{SELECT to_regnamespace('ruststream') IS NULL}), 't', 'a failed installation leaves nothing');
server()->sql('fresh', 'DROP EVENT TRIGGER refuse');

gives(0, qr/\Ainstalled the plain SQL edition \Q$version\E\n\z/, 'install');
gives(0, qr/\A\{"action":"current","version":"\Q$version\E"\}\n\z/, 'install', '--json');

# With pg_tle, the plain SQL edition is an extension.
my $RENAME = q{UPDATE pg_extension SET extname = '%s' WHERE extname = '%s'};
server()->sql('fresh', sprintf $RENAME, 'ruststream', 'plpgsql');
is((run('work', $url, '--drain'))[2], '', 'with pg_tle, a worker without subscriptions does not doubt its role');
server()->sql('fresh', sprintf $RENAME, 'plpgsql', 'ruststream');

# A schema tool drops a view, and later a table.
server()->sql('postgres', 'CREATE DATABASE damaged OWNER app');
use_database('damaged');
my $QUIET = 'SET client_min_messages = error';
my @definitions = (
	q{CREATE FUNCTION handle(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()'},
	q{SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs'), 'handle')});
must('install', $url);
sql('CREATE SCHEMA app', @definitions, q{SELECT ruststream.publish('jobs', '1')});
for my $view (qw(ruststream.status ruststream_internal.visible_subscription))
{
	local $ENV{PGOPTIONS} = '-c quote_all_identifiers=on';
	gives(0, qr/already current/, 'install');
	sql($QUIET, "DROP VIEW $view CASCADE");
	gives(0, qr/\Arestored the lost objects/, 'install');
	is(sql('SELECT ready FROM ruststream.status'), 1, "status works after the loss of $view");
}
for my $lost (
	(map { "TABLE $_" } qw(ruststream.schedule ruststream_internal.spare ruststream_internal.memo)),
	'FUNCTION ruststream_internal.relations',
	'SCHEMA ruststream_internal')
{
	sql($QUIET, "DROP $lost CASCADE");
	my ($code, undef, $error) = run('install', $url);
	my ($remedy) = $error =~ /^hint: .*(DROP SCHEMA .* CASCADE)/m;
	ok($code == 4 && $remedy, "after the loss of $lost, install fails with a remedy") or diag $error;
	sql($QUIET, $remedy);
	gives(0, qr/\Ainstalled/, 'install');
	sql(@definitions);
}
is(sql(q{CALL ruststream.drain('jobs')}, 'SELECT outcome FROM jobs') =~ s/^\n//r,
	'completed', '.. which keeps the tasks');

# ---------------------------------------------------------------------- roles

server()->sql('postgres', 'CREATE DATABASE prepared');
use_database('prepared');
server()->sql(
	'prepared',
	map({ "CREATE SCHEMA $_ AUTHORIZATION app" } qw(ruststream ruststream_internal app)),
	"CREATE FUNCTION ruststream.version() RETURNS text LANGUAGE sql AS \$\$SELECT '$version'\$\$",
	'ALTER FUNCTION ruststream.version OWNER TO stranger');
gives(4, qr/schema "ruststream" exists, but is not empty/, 'install');
sql('DROP FUNCTION ruststream.version');
gives(0, qr/\Ainstalled the plain SQL edition/, 'install');

# Check that a worker of the role stranger exits, and names the role app.
sub test_stranger
{
	my ($when, @arguments) = @_;
	my ($code, undef, $error) = run('work', $url =~ s/app@/stranger@/r, @arguments);
	return like("$code $error", qr/\A[1-5] .*\nhint: .* app\b/, "$database, $when: work @arguments names its role");
}

for (has_extension() ? 'postgres' : (), 'prepared')
{
	use_database($_);
	sql(q{SELECT ruststream.subscribe('foreign', ruststream.create_queue('app.foreign_jobs', 'lease'), NULL)});
	my @modes = ([qw(foreign --exec true)], [qw(foreign --url http://127.0.0.1:1/)], [qw(foreign --drain)]);

	# With the extension, a worker without names serves its own role's subscriptions.
	push @modes, [], ['--drain'] if $_ eq 'prepared';
	test_stranger('without grants', @$_) for @modes;
	if ($_ eq 'postgres')
	{
		my %warning = map { $_ => (run('work', $url =~ s/app@/$_@/r, '--drain'))[2] } qw(stranger app);
		like($warning{stranger}, qr/role "stranger" owns no subscription/, 'a worker warns if it can serve nothing');
		unlike($warning{app}, qr/owns no subscription/, '.. but not if its role owns a subscription');
	}
	if ($_ eq 'prepared')
	{
		sql(map { "GRANT ALL ON $_ ruststream, ruststream_internal, app TO stranger" } 'SCHEMA',
			map { "ALL $_ IN SCHEMA" } qw(TABLES ROUTINES SEQUENCES));
		test_stranger('with all grants', @$_) for @modes;
	}
	sql(q{SELECT ruststream.unsubscribe('foreign')}, 'DROP TABLE app.foreign_jobs CASCADE');
}

# ------------------------------------------------------------------- commands

for (has_extension() ? 'postgres' : (), 'fresh')
{
	use_database($_);
	gives(0, qr/\A\z/, qw(create-queue jobs --unique-key)) for 1, 2;
	gives(4, qr/already exists with other columns/, qw(create-queue jobs --form lease));
	sql('ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO PUBLIC');
	{
		local $ENV{PGOPTIONS} = '-c client_min_messages=notice';
		gives(0, qr/read or write queue \w+.exposed: PUBLIC/, qw(create-queue exposed));
	}
	sql('ALTER DEFAULT PRIVILEGES REVOKE INSERT ON TABLES FROM PUBLIC', 'DROP TABLE exposed');
	gives(4, qr/must not exceed 32 columns/, qw(create-queue wide --form advisory_lock --lock-key), '{id}' x 33);
	my @options = (qw(--form lease --groups --fifo --retention 2h --payload-type text --isolation), 'read committed');
	my $migration = must('create-queue', $url, q{"a'\$1"}, @options, '--print');
	is(sql(q{SELECT to_regclass('"a''\$1"') IS NULL}), 't', '--print creates nothing');
	like(sql('BEGIN', $migration, q{SELECT count(locked_until), max(group_name || payload) FROM "a'\$1"}, 'ROLLBACK'),
		qr/^0\|$/m, '.. but its SQL does');
	sql('CREATE TABLE "o\'dd" (id serial PRIMARY KEY, grp text, urgency integer NOT NULL DEFAULT 0, part integer, due timestamptz NOT NULL DEFAULT clock_timestamp(), headers jsonb, payload jsonb)',
		map({ qq{CREATE INDEX ON "o'dd" ($_, urgency, due, id)} } 'grp', 'grp, part'),
		q{SELECT ruststream.attach_queue('"o''dd"', 'id', group_column => 'grp', priority_column => 'urgency', partition_key_column => 'part',
			retry_after_column => 'due', headers_column => 'headers', payload_column => 'payload', delete_finished => true)},
		q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS 'SELECT 1 / payload::integer'},
		q{CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS ''});
	gives(0, qr/\Ano subscriptions\n\z/, 'status');
	gives(0, qr/\A\[\]\n\z/, 'status', '--json');

	gives(0, qr/\A1\n\z/, 'publish', '"o\'dd"', q{["'); --"]},
		qw(--group g --priority -3 --partition-key 7 --delay 2h --headers {"a":"b"}));
	is( sql(q{SELECT grp, urgency, part, date_trunc('hour', due - now() + '30 min'), headers, payload FROM "o'dd"}),
		q{g|-3|7|02:00:00|{"a": "b"}|["'); --"]},
		'.. stores each option');
	is(`echo 0 | '@{[program()]}' publish '$url' jobs - --json`, qq({"id":"1"}\n), '.. or reads standard input');
	like(`printf '1\\0002' | '@{[program()]}' publish '$url' jobs - 2>&1`, qr/zero byte/, '.. all of it');
	gives(4, qr/json/, qw(publish jobs text));
	gives(4, qr/group.*\nhint: \w/, 'publish', '"o\'dd"', 1);
	gives(3, qr/"none" does not exist/, qw(publish none 1));
	gives(0, qr/^- +jobs +no_subscription +1 +0 +0 +0 .*\n.* ruststream.why\('jobs'\)$/m, 'status');
	gives(0, qr/\AThe oldest due task is 1\. .*^cause: +no_subscription/ms, qw(why jobs));
	gives(0, qr/\ANo task of .* is due.\ncause: +none_due\n\z/, 'why', '"o\'dd"');

	gives(
		0, qr/\A\z/,
		qw(subscribe s jobs --handler handle --workers 2 --max-attempts 1 --on-error retry --on-decode-error discard
		  --retry-delay 1.5s --backoff linear --max-retry-delay 1d --lease 1m --poll-interval 200ms --transactional on)
	);
	is( sql('SELECT workers, max_attempts, on_error, on_decode_error, retry_delay, backoff, max_retry_delay, lease, poll_interval FROM ruststream.subscriptions'
		),
		'2|1|retry|discard|00:00:01.5|linear|24:00:00|00:01:00|00:00:00.2',
		'.. stores each option');
	gives(0, qr//, 'subscribe', 'p', '"o\'dd"', qw(--group g --dead-letter lost));
	is(sql(q{SELECT handler IS NULL, group_name, dead_letter FROM ruststream.subscriptions WHERE name = 'p'}),
		't|g|lost', '.. needs no handler');
	gives(0, qr/\A\z/, qw(subscribe t --schedule @yearly --catch-up --handler tick));
	is((server()->sql($database, 'SELECT schedule, catch_up FROM ruststream.schedule'))[0],
		'@yearly|t', '.. or makes a schedule');
	gives(4, qr/"s" and "x" would share the rows.*--shares-rows/s, qw(subscribe x jobs));
	gives(0, qr/\A\z/, @$_) for [qw(subscribe x jobs --shares-rows)], [qw(unsubscribe x)];
	gives(4, qr/deliveries_per_commit needs a handler/, qw(subscribe x jobs --deliveries-per-commit 2));
	gives(2, qr/does not take --exec: .* work/, qw(subscribe x jobs --exec true));
	gives(2, qr/does not take --catch-up/, qw(subscribe x jobs --catch-up));
	gives(2, qr/--schedule does not take --workers/, qw(subscribe x --schedule 1h --workers 2));
	gives(2, qr/either a table or --schedule/, 'subscribe', 'x', @$_) for [], [qw(jobs --schedule 1h)];
	gives(4, qr/"hint":"\w.*"state":"22023"/, qw(subscribe x jobs --backoff none --json));

	run('work', $url, qw(s --drain));
	eventually { sql('SELECT dead, failed FROM ruststream_internal.full_status WHERE dead > 0') eq '1|1' };
	gives(0, qr/\A\z/, qw(pause s));
	gives(0, qr/\Asubscription .*\ns +jobs +paused +0 +0 +0 +1 +0 +1\n    last error, \S+Z: division by zero\n\z/,
		qw(status s));
	gives(0, qr/division by zero.*^cause: +dead\nremedy: .*redrive/ms, qw(why jobs 1));
	gives(0, qr/\A0\n\z/, qw(redrive jobs 2));
	gives(0, qr/\A\{"moved": 1\}\n\z/, qw(redrive jobs --json));
	gives(3, qr/"s" does not exist/, $_, 's', 1) for qw(redrive cancel);
	sql(q{INSERT INTO "o'dd" (id, grp, part) VALUES (9, 'lost', 1)});
	gives(0, qr/\A1\n\z/, 'redrive', '"o\'dd"', qw(9 --group g));
	sql(q{DELETE FROM "o'dd" WHERE id = 9 AND grp = 'g'});

	sql(q{ALTER ROLE app SET timezone = 'Asia/Tokyo'});
	gives(0, qr/\A2\n\z/, qw(publish jobs 1 --run-at 2100-01-02T03:04:05.006 --unique-key once));
	is( sql(q{SELECT retry_after AT TIME ZONE 'UTC', unique_key FROM jobs WHERE id = 2}),
		'2100-01-02 03:04:05.006|once',
		'.. takes a time as UTC');
	gives(0, qr/\A\n?\z/, qw(publish jobs 1 --unique-key once));
	gives(0, qr/"cancelled": ?$_/, qw(cancel jobs 2 --reason mistake --json)) for qw(true false);
	gives(0, qr/mistake.*^cause: +cancelled/ms, qw(why jobs 2));
	my $rows = decode_json(must('status', $url, '--json'));
	is( join(' ', map { "$_->{subscription}:$_->{ready}:" . ($_->{dead} // '-') } @$rows),
		'p:0:0 s:1:0 t:0:0',
		'status --json has all subscriptions');
	like($rows->[1]{$_}, $TIME, ".. and $_ is a time") for qw(oldest last_error_at);
	sql(q{UPDATE jobs SET retry_after = '4714-11-24 00:00+00 BC', published_at = '4714-11-24 00:00+00 BC'});
	is((run('status', $url))[0], 0, '.. and a task at the earliest time does not make it fail');
	gives(0, qr/\A\z/, qw(resume s));
	unlike(must('status', $url, 's'), qr/paused/, '.. ends the pause');
	gives(0, qr/\A\z/, qw(unsubscribe t));
	gives(3, qr/subscription "t"/, $_, 't') for qw(status pause resume unsubscribe);
}

server()->sql('postgres', 'CREATE ROLE monitor LOGIN');
sql(ClientTest::documented('editions/plain-sql.md', qr/A monitoring role needs these:\s+```sql(.*?)```/s));
sql(q{SELECT ruststream.publish(ruststream.create_queue('forgotten'), '1')});
like(
	must('status', $url =~ s/app@/monitor@/r),
	qr/^s .*forgotten +no_subscription +1 /ms,
	'the documented grants of the plain SQL edition suffice for status');

# -------------------------------------------------------------------- explain

if (has_extension())
{
	use_database('postgres');
	gives(5, $NO_VIEWS, 'explain');
	add_views();
	gives(0, qr/\Ano materialized views\n\z/, 'explain');
	gives(0, qr/\A\[\]\n\z/, 'explain', '--json');
	sql('CREATE TABLE sale (id int PRIMARY KEY, shop int NOT NULL)',
		'INSERT INTO sale SELECT n, n % 500 FROM generate_series(1, 5000) AS n',
		'ANALYZE sale',
		'CREATE VIEW sales AS TABLE sale',
		'CREATE MATERIALIZED VIEW shops AS SELECT shop, array_agg(id ORDER BY id) FROM sale GROUP BY shop',
		qq{CREATE MATERIALIZED VIEW "\xe5\xba\x97\e" AS TABLE sale});
	server()->sql('postgres', 'CREATE MATERIALIZED VIEW public.theirs AS SELECT 1 AS one');
	# The survey must omit the materialized view that holds these partial aggregates.
	sql('CREATE VIEW counts AS SELECT shop, count(*) FROM sale GROUP BY shop',
		q{SELECT ruststream.derive('counted', 'counts', deltas => true, workers => 0)},
		q{CALL ruststream.drain('counted')});
	my ($table, $notes) = split /\n\n/, must('explain', $url), 2;
	like(
		$table,
		qr/\Aview +key +source +method +relative_cost\n.*^shops +shop +sale +(scan|full) +\d\.\d{4}  \[\d\]/ms,
		'explain surveys all materialized views');
	like($table, qr/^public\.theirs +- +- +refused +-  \[\d\]/m, '.. also those of other roles');
	like($notes, qr/^\[\d\] shops\n(    .*\n)*    CREATE INDEX .*sale.*shop/m, '.. and prints the missing index');
	like($table, qr/\\x1b"/, '.. but no control character');
	# The Chinese character has three bytes, and takes two columns.
	my @widths = map { length(s/\xe5\xba\x97/xx/r =~ s/  \[\d\]$//r) } split /\n/, $table;
	is_deeply(\@widths, [ ($widths[0]) x 4 ], '.. and aligns the table');
	gives(0, qr/\Aview .*\nsales +id +sale +keys +\S+\n\z/, qw(explain sales));
	is_deeply(
		[ @{ decode_json(must('explain', $url, 'sales', '--json'))->[0] }{qw(view key_columns method)} ],
		[ 'sales', ['id'], 'keys' ],
		'.. or prints JSON');
	gives(3, qr/"none" does not exist/, qw(explain none));

	sql(q{SELECT ruststream.derive('copy', 'sales', '{id}', workers => 0)});
	for my $name (qw(copy app.copy))
	{
		gives(0, qr/\A\z/, 'pause', $name);
		gives(0, qr/^copy +paused/m, 'status', $name);
		gives(0, qr/\A\z/, 'resume', $name);
		gives(0, qr/\A\z/, 'work', $name, '--drain');
	}
	is(sql('SELECT count(*) FROM copy'), 5000, 'commands take a target with or without its schema');
}
use_database('fresh');
sql('CREATE MATERIALIZED VIEW one AS SELECT 1');
gives(4, qr/plain SQL edition.*ruststream_derive/s, 'explain');
like((run('explain', ClientTest::url() . '?mode=rwc'))[2], qr/needs PostgreSQL/, 'SQLite has no explain');

# -------------------------------------------------------------------- upgrade

sub set_version
{
	my ($number) = @_;
	server()->sql($database,
		"CREATE OR REPLACE FUNCTION ruststream.version() RETURNS text LANGUAGE sql STABLE AS \$\$ SELECT '$number'::text \$\$"
	);
	return;
}

for my $name (has_extension() ? 'postgres' : (), 'fresh')
{
	use_database($name);
	sql(q{SELECT ruststream.subscribe('outside', ruststream.create_queue('app.outside', 'lease'), NULL)});
	my $newer = qr/has ruststream 0\.100, but this program needs \Q$version\E.*Update the command line/s;
	my $older = $name eq 'fresh' ? qr/Run ruststream install/ : qr/Run ALTER EXTENSION ruststream UPDATE/;
	my @commands =
	  (['status'], [qw(pause outside)], [qw(why app.outside 1)], [qw(work --drain)], [qw(work outside --exec true)]);

	set_version('0.3');
	gives(5, $older, @$_) for @commands, $name eq 'fresh' ? () : ['install'];
	gives(0, qr/\A\d+\n\z/, qw(publish app.outside 1));
	if ($name eq 'fresh')
	{
		server()->sql($database, sprintf $RENAME, 'ruststream', 'plpgsql');
		gives(5, qr/install_update_path.*set_default_version/, @$_) for ['install'], [qw(work --drain)];
		server()->sql($database, sprintf $RENAME, 'plpgsql', 'ruststream');
	}
	set_version('0.100');
	gives(0, qr/\A\d+\n\z/, qw(publish app.outside 1));
	gives(5, $newer, @$_) for @commands, ['install'];

	# The poller of the plain SQL edition has the subscription "s".
	for my $arguments ([qw(outside --exec true)], [qw(outside --url http://127.0.0.1:1/)], $name eq 'fresh' ? [] : ())
	{
		set_version($version);
		my $running = start({ RUSTSTREAM_HTTP_SECRET => 'whsec_c2VjcmV0' }, 'work', $url, '--trace', @$arguments);
		eventually { `cat $running->{files}.out` =~ /ruststream\.claim|due_handlers/ };
		set_version('0.100');

		# An idle worker notices the update when it wakes for a task.
		eventually
		{
			sql(q{SELECT ruststream.publish('app.outside', '1')});
			`cat $running->{files}.err` =~ $newer
		};
		kill 'TERM', $running->{pid};
		like((finish($running))[2], $newer, "$name: work @$arguments notices an update");
	}
	set_version($version);
	sql(q{SELECT ruststream.unsubscribe('outside')}, 'DROP TABLE app.outside CASCADE');
}

gives(0, qr/\A\z/, qw(create-queue tenants --form lease --partition-key --retention 0));
gives(4, qr/rate_limit_per_key needs fair/, qw(subscribe tenants tenants --rate-limit-per-key 1));
gives(0, qr/\A\z/, qw(subscribe tenants tenants --fair --rate-limit-per-key 1 --rate-period 400ms));
is(sql(q{SELECT fair, rate_limit_per_key, rate_period FROM ruststream.subscriptions WHERE name = 'tenants'}),
	't|1|00:00:00.4', '.. stores the limit');
sql(q{SELECT ruststream.publish('tenants', '1', partition_key => 'a') FROM generate_series(1, 3)});
run('work', $url, qw(tenants --drain --exec true));
is(sql('SELECT count(*) FROM tenants'), '0', '.. and a drain waits for the throttled key');
gives(0, qr/\A\z/, qw(unsubscribe tenants));

set_version('0.3');
gives(0, qr/\Aupgraded the plain SQL edition from 0\.3 to \Q$version\E\n\z/, 'install');
is(sql('SELECT ruststream.version(), count(*) FROM ruststream.subscriptions'),
	"$version|2", '.. and keeps the subscriptions');

sql('DROP FUNCTION ruststream.exchange');
gives(0, qr/\Arestored the lost objects/, 'install');
is(sql(q{SELECT to_regproc('ruststream.exchange')}), 'ruststream.exchange', '.. and adds the missing function');
sql('DROP FUNCTION ruststream_internal.left');
gives(0, qr/\Arestored the lost objects/, 'install');
gives(0, qr/already current/, 'install');

# Each time slice warns of the broken subscription.
sql('DROP FUNCTION handle CASCADE');
my $worker = start({}, 'work', $url, '--trace');
eventually { (() = `cat $worker->{files}.out` =~ /CALL ruststream_internal\.serve/g) >= 3 };
kill 'TERM', $worker->{pid};
is(scalar(() = (finish($worker))[2] =~ /"s" cannot deliver/g), 1, 'work reports a broken subscription once');

# The replaced view has its columns in another order, and a further one.
sql(q{SELECT ruststream.publish(ruststream.create_queue('unread'), '1')});
my $without_time = sub {
	[ map { +{ %$_, oldest => undef, rate => undef } } @{ decode_json(must('status', $url, @_, '--json')) } ]
};
gives(0, qr/\A\[\{"subscription":"s",(?!.*"(?:rest|uncounted)":).*"queue":.*"state":.*"ready":/, qw(status s --json));
my $before = $without_time->();
my $reversed = sql(
	q{SELECT string_agg(attname, ', ' ORDER BY attnum DESC) FROM pg_attribute
	WHERE attrelid = 'ruststream_internal.full_status'::regclass});
sql('ALTER VIEW ruststream_internal.full_status RENAME TO earlier',
	"CREATE VIEW ruststream_internal.full_status AS SELECT 7 AS added, $reversed FROM ruststream_internal.earlier");
is_deeply(
	$without_time->(),
	[ map { +{ %$_, added => defined $_->{subscription} ? 7 : undef } } @$before ],
	'status --json reads each column of the view by its name');
is($without_time->('s')->[0]{added}, 7, '.. also for one subscription');
is(decode_json(overview($url))->{subscriptions}[0]{added}, 7, '.. and so does the console');

# The name of a role has the encoding of the database in which it was given.
server()->sql('postgres', q{CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'});
server()->sql('latin', q{ALTER ROLE app RENAME TO U&"ren\00E9"});
$url = server()->url($database);
gives(0, qr/"owner":"ren\?"/, qw(status s --json));
like(overview($url), qr/"owner":"ren\?"/, 'the console also accepts a name that is not UTF-8');

done_testing();
