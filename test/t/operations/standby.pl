# A standby does not deliver until it is promoted.  A primary can be stopped while its synchronous
# standby is missing, during any kind of delivery.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $primary = new_node('primary', views => 1, init => { allows_streaming => 1 });
$primary->safe_psql('postgres', <<'SQL');
CREATE TABLE done (id bigint UNIQUE);
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS 'INSERT INTO done VALUES (job.id)';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 10);
SQL
wait_for_empty($primary, 'jobs', 'the primary delivers');

$primary->safe_psql('postgres', 'CREATE DATABASE plain');
$primary->safe_psql('plain', slurp_file(plain_script()));
$primary->safe_psql($_, <<'SQL') for qw(postgres plain);
SELECT ruststream.create_queue('fleeting');
ALTER TABLE fleeting SET UNLOGGED;
CREATE FUNCTION ignore(payload jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('fleeting', 'fleeting', 'ignore');
SQL
$primary->safe_psql($_, q{SELECT ruststream.subscribe('claimed', ruststream.create_queue('claimed'), NULL)})
  for qw(postgres plain);
$primary->safe_psql('plain', q{SELECT ruststream.subscribe('logged', ruststream.create_queue('logged'), 'ignore')});
# This queue is large, and lacks the index of its dead tasks.  So only those are not counted.
$primary->safe_psql('plain', <<'SQL');
SELECT ruststream.subscribe('large', ruststream.create_queue('large'), 'ignore');
SELECT 'DROP INDEX ' || indexname FROM pg_indexes WHERE tablename = 'large' AND indexdef ~ '= ''dead' \gexec
ALTER TABLE large SET (fillfactor = 10);
INSERT INTO large (payload, retry_after, published_at)
SELECT to_jsonb(repeat('x', 800)), now() - interval '1 h', now() - interval '1 h' FROM generate_series(1, 1100);
SQL

$primary->backup('backup');
my $standby = RuststreamNode->new('standby');
$standby->init_from_backup($primary, 'backup', has_streaming => 1);
$standby->start;
$primary->wait_for_catchup($standby);

my $ours = "SELECT count(*) FROM pg_stat_activity WHERE backend_type LIKE 'ruststream %'";
is($standby->safe_psql('postgres', $ours), '0', 'no process of ours runs on a standby');
is($standby->safe_psql('postgres', 'SELECT count(*) FROM done'), '10', 'queries work on a standby');
is( $standby->safe_psql(
		'postgres', 'SELECT DISTINCT state FROM ruststream_internal.full_status WHERE workers_wanted > 0'),
	'standby',
	'status shows that this is a standby');
is( $standby->safe_psql($_, "SELECT state, ready, explanation FROM ruststream.status WHERE subscription = 'fleeting'"),
	'standby||workers run on the primary; not counted: a standby cannot read an unlogged table',
	"$_: an unlogged queue is not broken on a standby") for qw(postgres plain);
is( $standby->safe_psql($_, "SELECT DISTINCT state FROM ruststream.status WHERE subscription IN ('claimed', 'logged')"),
	'standby',
	"$_: a queue with outside workers shows it too") for qw(postgres plain);
like(
	$standby->safe_psql('plain', "SELECT state, explanation FROM ruststream.status WHERE subscription = 'large'"),
	qr/^behind\|.*not counted: dead tasks/,
	'.. but another reason for not counting hides no backlog');
like(
	($standby->psql('plain', 'SELECT ruststream_internal.recover_before_claim()'))[2],
	qr/cannot execute ruststream.drain\(\) in a read-only transaction/,
	'a standby does not take the prepared transactions of Citus for lost ones');
$primary->safe_psql('postgres', "SELECT ruststream.unsubscribe('fleeting'), ruststream.unsubscribe('claimed')");
is($standby->safe_psql('postgres', 'SELECT count(*) FROM ruststream.stat_worker'), '0', 'the views work on a standby');

# wait_for also works on a standby.  It waits until the primary has handled the changes, and the
# standby has received the result.
$primary->safe_psql('postgres', <<'SQL');
CREATE TABLE source (id int PRIMARY KEY);
CREATE TABLE seen (id int);
CREATE FUNCTION see(id int) RETURNS void LANGUAGE sql AS 'INSERT INTO seen VALUES ($1)';
SELECT ruststream.on_change('source', 'see', backfill => false);
SELECT ruststream.pause('see');
INSERT INTO source VALUES (7);
SQL
$primary->wait_for_catchup($standby);
isnt($standby->psql('postgres', "CALL ruststream.wait_for('see', '0 s')"),
	0, 'on a standby, wait_for times out while the primary has not handled a change');
is( $standby->safe_psql(
		'postgres',
		"SELECT ready, cause FROM ruststream.status, ruststream.why(subscription => 'see', key => '7') WHERE subscription = 'see'"
	),
	'1|paused',
	'on a standby, status and why read the log');
$primary->safe_psql('postgres', "SELECT ruststream.resume('see')");
$standby->safe_psql('postgres', "CALL ruststream.wait_for('see', '60 s')");
is($standby->safe_psql('postgres', 'SELECT id FROM seen'),
	'7', "on a standby, wait_for returns when the handler's writes have arrived");
$primary->safe_psql('postgres', "SELECT ruststream.unsubscribe('see')");

$primary->safe_psql('postgres', "SELECT ruststream.pause('jobs')");
$primary->safe_psql('postgres', "INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 5)");
$primary->safe_psql('postgres', "SELECT ruststream.resume('jobs')");
wait_for_empty($primary, 'jobs', 'the primary delivers the rows of a resumed subscription');
$primary->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 0)");
wait_for(
	$primary,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'",
	'with workers => 0, the primary has no workers');
$primary->safe_psql('postgres', "INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 5)");
$primary->wait_for_catchup($standby);
is( $standby->safe_psql(
		'postgres',
		"SELECT w.explanation FROM (SELECT min(id) AS id FROM jobs) AS j, ruststream.why('jobs', j.id::text) AS w"),
	'This server is a standby. The primary runs the tasks.',
	'on a standby, why explains that the primary runs the tasks');
$primary->stop;

$standby->promote;
$standby->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 1)");
wait_for_empty($standby, 'jobs', 'the promoted standby delivers');
is($standby->safe_psql('postgres', 'SELECT count(*) FROM done'), '20', 'each row was delivered once');

# One delivery for each form whose claim is a separate commit.
$standby->safe_psql('postgres', <<'SQL');
CREATE FUNCTION take_long(payload jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(3600)';
SELECT ruststream.create_queue('leased', form => 'lease', retention => '0');
SELECT ruststream.create_queue('batches', form => 'lease', retention => '0');
CREATE FUNCTION take_rows(jobs batches[]) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(3600)';
SELECT ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => 'keyed-{id}', retention => '0');
SELECT ruststream.subscribe('leased', 'leased', 'take_long', lease => '1 h'),
	ruststream.subscribe('batches', 'batches', 'take_rows', lease => '1 h', batch_size => 10, transactional => false),
	ruststream.subscribe('keyed', 'keyed', 'take_long');
INSERT INTO leased (payload) VALUES ('{}');
INSERT INTO batches (payload) VALUES ('{}'), ('{}'), ('{}');
INSERT INTO keyed (payload) VALUES ('{}');
SQL
wait_until($standby, 'SELECT count(*) = 3 FROM ruststream.running_delivery');
$standby->append_conf('postgresql.conf', "synchronous_standby_names = 'gone'\n");
$standby->reload;
wait_until($standby, 'SHOW synchronous_standby_names', 'gone');
$standby->stop('fast');
$standby->append_conf('postgresql.conf', "synchronous_standby_names = ''\nruststream.workers = off\n");
$standby->start;
is($standby->safe_psql('postgres', <<'SQL'), '4', 'the server stops, and its rows stay leased');
SELECT count(*) FROM (TABLE leased UNION ALL TABLE batches) AS row WHERE locked_until IS NOT NULL
SQL
$standby->stop;

done_testing();
