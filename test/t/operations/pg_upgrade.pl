# Run pg_upgrade on a server with both extensions and the plain SQL edition, as docs/operations/production.md says.
#
# By default, the new server has the same version.  "test/matrix pg_upgrade" names another installation in
# RUSTSTREAM_NEW_PREFIX, and the file with the settings that find its extension in RUSTSTREAM_NEW_CONFIG.
use strict;
use warnings;

use File::Basename qw(dirname);
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my @editions = qw(extension plain);              # also the names of their databases
my @forms = qw(row_lock lease advisory_lock);    # also the names of their queues and subscriptions
my @init = (extra => ['--wal-segsize=1']);       # test/bin/initdb uses this size, and both servers must agree

# The old server runs no workers, so that tasks and changes remain.
my $old = new_node('old', preload => 'views', extension => 0, init => {@init}, conf => 'ruststream.workers = off');
my $node = $old;

sub as_app { return $node->safe_psql($_[0], $_[1], extra_params => [qw(-U app)]); }
sub as_analyst { return $node->safe_psql('extension', $_[0], extra_params => [qw(-U analyst)]); }

# Return all tasks, and the definitions of the role app.
sub contents
{
	my ($edition) = @_;

	return as_app($edition, join ';', 'SELECT ruststream.definitions()', map { "TABLE $_ ORDER BY id" } @forms);
}

# Check that a query comes to return this text.  The plain edition needs a session that delivers.
sub delivers
{
	my ($edition, $query, $expected, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	as_app($edition,
		"SET statement_timeout = '$PostgreSQL::Test::Utils::timeout_default s';" . work_until("($query) = '$expected'"))
	  if $edition eq 'plain';
	return wait_for($node, $query, "$edition: $what", $expected, $edition);
}

# ------------------------------------------------------------------ the old server

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE analyst LOGIN');
$node->safe_psql('postgres', "CREATE DATABASE $_ OWNER app") for @editions;
$node->safe_psql('extension', 'CREATE EXTENSION ruststream_derive CASCADE; CREATE SCHEMA AUTHORIZATION analyst');
as_app('plain', slurp_file(plain_script()));

for my $edition (@editions)
{
	as_app($edition, <<'SQL');
CREATE TABLE done (subscription text, task text, role name DEFAULT current_user);
CREATE TABLE refused AS SELECT 'dead' AS task;
CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF payload ->> 0 IN (TABLE refused) THEN
		RAISE 'refused';
	END IF;
	INSERT INTO done VALUES ((ruststream.delivery()).subscription, payload ->> 0);
END $$;
CREATE FUNCTION "Tick"() RETURNS void LANGUAGE sql AS $$ INSERT INTO done VALUES ('tick') $$;
SELECT ruststream.schedule('tick', '1 second', '"Tick"');
SELECT ruststream.subscribe('held', ruststream.create_queue('held'), 'handle'), ruststream.pause('held');
SQL
	as_app($edition, <<"SQL") for @forms;
SELECT ruststream.create_queue('$_', '$_', unique_key => true, lock_key => CASE '$_' WHEN 'advisory_lock' THEN '{id}' END);
SELECT ruststream.subscribe('$_', '$_', 'handle', max_attempts => 1);
SELECT ruststream.publish('$_', to_jsonb(t), unique_key => t) FROM unnest('{expired, completed, dead}'::text[]) AS t;
CALL ruststream.drain('$_');
UPDATE $_ SET processed_at = processed_at - interval '2 days' WHERE unique_key IN ('expired', 'dead');
SELECT ruststream.publish('$_', '"waiting"', unique_key => 'waiting');
SELECT ruststream.publish('$_', '"delayed"', unique_key => 'delayed', delay => '1 day');
SQL
}

# Each result has the sums of the shops.  The dropped column makes the column numbers differ from those of a dump.
my $sums = 'SELECT shop, sum(amount) AS total FROM sale GROUP BY shop';
my @results = qw(by_function by_keys by_deltas materialized);
my $methods = q{SELECT subscription, method FROM ruststream.sources WHERE subscription ~ 'keys|deltas' ORDER BY 1};

as_analyst(<<"SQL");
CREATE TABLE sale (id serial PRIMARY KEY, dropped int, shop int NOT NULL, amount int NOT NULL);
ALTER TABLE sale DROP dropped;
CREATE INDEX ON sale (shop);
INSERT INTO sale (shop, amount) SELECT i % 10, i FROM generate_series(1, 200) AS i;
CREATE VIEW sums AS $sums;
CREATE MATERIALIZED VIEW materialized AS $sums;
CREATE TABLE by_function (LIKE sums);
CREATE FUNCTION add_up(shops int[]) RETURNS void LANGUAGE sql AS
	'DELETE FROM by_function WHERE shop = ANY (shops); INSERT INTO by_function SELECT * FROM sums WHERE shop = ANY (shops)';
SELECT ruststream.on_change('sale', 'add_up', key => '{shop}');
SELECT ruststream.derive('by_keys', 'sums', deltas => false);
SELECT ruststream.derive('by_deltas', 'sums', deltas => true);
SELECT ruststream.derive('materialized');
SQL
as_analyst("CALL ruststream.drain('$_')") for split /\n/, as_analyst('SELECT name FROM ruststream.subscriptions');

# Delete one shop, change the next one, and add one.
sub change_sales
{
	my ($shop) = @_;

	return as_analyst(<<"SQL");
DELETE FROM sale WHERE shop = $shop;
UPDATE sale SET amount = amount + 1 WHERE shop = $shop + 1;
INSERT INTO sale (shop, amount) VALUES ($shop + 100, 1);
SQL
}

sub wrong_shops
{
	return as_analyst(
		"SELECT count(*) FROM $_[0] AS r FULL JOIN sums AS s USING (shop) WHERE r.total IS DISTINCT FROM s.total");
}

change_sales(0);
my %before = map { $_ => contents($_) } @editions;

# ------------------------------------------------------------------ the upgrade

$old->stop;

# With install_path, the real initdb runs, so the new server gets its own system identifier.
my $old_bin = $old->config_data('--bindir');
my $prefix = $ENV{RUSTSTREAM_NEW_PREFIX} // dirname($old_bin);
$ENV{TEMP_CONFIG} = $ENV{RUSTSTREAM_NEW_CONFIG} if $ENV{RUSTSTREAM_NEW_CONFIG};
$node = RuststreamNode->new('new', install_path => $prefix);
$node->init(@init);
$node->append_conf('postgresql.conf',
	"shared_preload_libraries = 'ruststream, ruststream_derive'\nmax_worker_processes = 32");

# pg_upgrade writes scripts into its working directory.
my $is_upgraded = run_log(
	[
		'env', '-C', $node->basedir, "$prefix/bin/pg_upgrade", '--no-sync',
		'--old-bindir' => $old_bin,
		'--old-datadir' => $old->data_dir,
		'--old-port' => $old->port,
		'--new-datadir' => $node->data_dir,
		'--new-port' => $node->port,
		'--socketdir' => $node->host
	]);
ok($is_upgraded, 'pg_upgrade from ' . $old->pg_version . ' to ' . $node->pg_version)
  or die map { slurp_file($_) =~ /^.*error.*\n(?:.*\n){0,5}/mgi } glob $node->data_dir . '/pg_upgrade_output.d/*/log/*';
$node->start;

# ------------------------------------------------------------------ the queues

for my $edition (@editions)
{
	is(as_app($edition, 'SELECT DISTINCT state FROM ruststream.status'),
		'copied', "$edition: the subscriptions are copies");
	is(contents($edition), $before{$edition}, "$edition: tasks and definitions are unchanged");
	is(as_app($edition, "SELECT count(ruststream.publish('$_', '0', unique_key => unique_key)) FROM $_"),
		0, "$edition: $_ keeps its unique keys")
	  for @forms;

	as_app($edition, 'SELECT ruststream.resume()');
	delivers(
		$edition,
		"SELECT string_agg(concat(unique_key, ':', outcome), ' ' ORDER BY id) FROM $_",
		'completed:completed dead:dead waiting:completed delayed:',
		"$_ delivers only the waiting task, and prunes only the expired one") for @forms;

	as_app($edition, <<"SQL") for @forms;
DELETE FROM refused;
SELECT ruststream.redrive('$_'), ruststream.publish('$_', '"new"', unique_key => 'expired');
UPDATE $_ SET retry_after = now() WHERE unique_key = 'delayed';
SQL
	delivers(
		$edition,
		"SELECT string_agg(task, ' ' ORDER BY task) FROM done WHERE subscription = '$_' AND role = 'app'",
		'completed dead delayed expired new waiting',
		"each task of $_ has run once, as its owner") for @forms;
	delivers($edition, q{SELECT count(*) > 1 FROM done WHERE subscription = 'tick'}, 't', 'the schedule continues');
	is(as_app($edition, q{SELECT subscription, state FROM ruststream.status WHERE state <> 'ok'}),
		'held|paused', "$edition: the paused subscription stays paused, and the others are healthy");
}

# ------------------------------------------------------------------ the views

is(wrong_shops($_), 3, "$_ has its old rows") for @results;
change_sales(2);
$node->safe_psql('extension', 'SELECT ruststream.resume()');
my $wait = "CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')";
as_analyst($wait);
is(wrong_shops($_), 0, "$_ gets the changes from before the upgrade, and from before resume") for @results;

as_analyst('ALTER TABLE sale RENAME id TO number');
change_sales(4);
as_analyst($wait);
is(wrong_shops($_), 0, "$_ follows a migration and later changes") for @results;
like(as_analyst($methods), qr/by_deltas\|deltas\n.*by_keys\|keys$/, 'the views keep their methods');
is(as_analyst('SELECT DISTINCT state, last_error FROM ruststream.status'), 'ok|', 'the views are healthy');
# The schedule's runs are due if the upgrade took long enough.
my @problems =
  grep { !/copied schedule "tick" has runs/ } slurp_file($node->logfile) =~ /^.*\b(?:WARNING|ERROR):.*\n/mg;
is(join('', @problems), '', 'the new server logs no problem');

done_testing();
