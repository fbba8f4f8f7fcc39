# In both editions, the explanation of "behind" shows an ordinary role what holds vacuum back.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('vacuum_blocker', extension => 0, conf => <<'CONF');
autovacuum = off
synchronous_commit = off
max_prepared_transactions = 1
wal_level = logical
max_wal_senders = 4
CONF
my @editions = qw(extension plain);
my $nothing = qr/raise max_wait; to catch up, [^;]*$/;

sub admin { return $node->safe_psql('postgres', $_[0]) }
sub app { return $node->safe_psql($_[0], $_[1], extra_params => [ '-U', 'app' ]) }

sub pass_transactions
{
	return admin("DO 'BEGIN FOR i IN 1 .. $_[0] LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END'");
}

# Return a session with a snapshot, and its process id.
sub hold
{
	my ($database, $role) = @_;
	my $session = $node->background_psql($database, extra_params => [ '-U', $role ]);

	$session->query_safe('SET application_name = backup; BEGIN ISOLATION LEVEL REPEATABLE READ');
	return ($session, $session->query_safe('SELECT pg_backend_pid() AS secret'));
}

# End a session and its snapshot.  quit alone does not wait for the server's process.
sub release
{
	my ($session) = @_;

	$session->query_safe('COMMIT');
	$session->quit;
	return;
}

# Check the explanation of a subscription in one edition, or in both.
sub explains
{
	my ($name, $pattern, $title, $edition) = @_;
	my $query = "SELECT explanation FROM ruststream.status WHERE subscription = '$name' AND state = 'behind'";

	like(app($_, $query), $pattern, "$_: $title") for $edition // @editions;
	return;
}

admin('CREATE ROLE app LOGIN; CREATE ROLE stranger LOGIN');
admin("CREATE DATABASE $_ OWNER app") for @editions;
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');
app('plain', slurp_file(plain_script()));
# The running task keeps a subscription from being unserved, and the rate limit from being stalled.
app($_, <<'SQL') for @editions;
SELECT ruststream.subscribe(name, ruststream.create_queue(name, form => 'lease'), NULL,
	max_wait => max_wait, lease => '1 h', rate_limit => 1, rate_period => '1 h')
FROM (VALUES ('hasty', interval '1 ms'), ('patient', '5 min')) AS s (name, max_wait);
INSERT INTO hasty (published_at, retry_after) VALUES ('epoch', 'epoch'), ('epoch', 'epoch');
INSERT INTO patient (published_at, retry_after) VALUES ('epoch', 'epoch'), ('epoch', 'epoch');
SELECT ruststream.claim('hasty'), ruststream.claim('patient')
SQL

admin(q{SELECT pg_create_logical_replication_slot('decoding', 'pgoutput')});
my ($elsewhere, $elsewhere_pid) = hold('postgres', 'stranger');
pass_transactions(10_000);
explains('patient', $nothing, 'a logical slot and a reader of another database are harmless');

for my $edition (@editions)
{
	my ($own, $pid) = hold($edition, 'app');

	pass_transactions(10_000);
	explains('patient', $nothing, 'a young snapshot is not blamed', $edition);
	explains(
		'hasty',
		qr/snapshot of process $pid, application "backup" \([\d:]+ old\): claims may be slower until it finishes$/,
		'an older one is named', $edition);
	release($own);

	(my $foreign, $pid) = hold($edition, 'stranger');
	pass_transactions(1);
	explains('patient', $nothing, 'a young snapshot of another role is not blamed', $edition);
	pass_transactions(10_000);
	explains(
		'patient',
		qr/^(?!.*secret).*snapshot of process $pid, application "backup" \(\d+ transactions old\)/,
		'an older one is named without its time and its query', $edition);
	release($foreign);
}

$elsewhere->query_safe('SELECT pg_current_xact_id()');
pass_transactions(10_000);
my @bystanders = map { (hold($_, 'stranger'))[0] } @editions;
explains('patient', qr/transaction of process $elsewhere_pid,/, 'a writer of another database is named');
$elsewhere->query_safe(q{PREPARE TRANSACTION 'forgotten'});
explains('patient', $nothing, 'snapshots are not blamed for a young prepared transaction');
explains(
	'hasty',
	qr/prepared transaction 'forgotten' of database postgres .*ROLLBACK PREPARED$/,
	'an older one is named');
admin(q{ROLLBACK PREPARED 'forgotten'});
$_->quit for $elsewhere, @bystanders;

my $standby = PostgreSQL::Test::Cluster->new('standby');
$node->backup('base');
$standby->init_from_backup($node, 'base', has_streaming => 1);
$standby->append_conf('postgresql.conf', "hot_standby_feedback = on\nwal_receiver_status_interval = 1");
$standby->start;
my $report = $standby->background_psql('postgres');
$report->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
wait_until($node, 'SELECT count(backend_xmin) = 1 FROM pg_stat_replication');
pass_transactions(10_000);
explains('patient', qr/the standby of process \d+.*hot_standby_feedback$/, 'a standby is named');

admin(q{SELECT pg_create_physical_replication_slot('replica')});
$standby->append_conf('postgresql.conf', 'primary_slot_name = replica');
$standby->reload;
wait_until($node, 'SELECT count(xmin) = 1 FROM pg_replication_slots');
explains('patient', qr/replication slot 'replica' .*queries of its standby$/, 'so is its slot');
$report->quit;
$standby->stop;
wait_until($node, 'SELECT NOT bool_or(active) FROM pg_replication_slots');
pass_transactions(10_000);
explains('patient', qr/replication slot 'replica' .*pg_drop_replication_slot$/, 'and an abandoned slot');

$node->safe_psql($_, 'REVOKE SELECT ON pg_replication_slots FROM PUBLIC') for @editions;
explains('patient', $nothing, 'status works without the privilege to read the slots');

app('extension', q{SELECT ruststream.subscribe('idle', ruststream.create_queue('idle'), NULL)});
is( $node->safe_psql(
		'extension', q{BEGIN; SET LOCAL track_functions = pl;
		SELECT state, explanation IS NOT NULL FROM ruststream.status WHERE subscription = 'idle';
		SELECT count(*) FROM pg_stat_xact_user_functions WHERE funcname = 'vacuum_blocker'; COMMIT}),
	"ok|t\n0",
	'extension: status looks for no blocker unless a subscription is behind');

done_testing();
