# ruststream.claim settles a row that cannot be converted or sent by the decode policy, and returns the other rows.  In
# both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('unsendable', conf => 'log_statement = none');
my ($database, $form, $label);
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error; SET client_encoding = UTF8');

# This JSON of 27 kB has a text of 393 MB.
my $EXPLODING = q{('[' || repeat('1e131000,', 3000) || '1]')};
my $TOO_LARGE = '54000|the row cannot be sent to a worker: its JSON is larger than 256 MB';

sub create_database
{
	my ($edition, $encoding) = @_;

	$database = lc "${edition}_$encoding";
	$node->safe_psql('postgres', "CREATE DATABASE $database ENCODING '$encoding' LOCALE 'C' TEMPLATE template0");
	$node->safe_psql($database, $edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION ruststream');
	return;
}

# Create the queue "job".  The function claim_ids claims once, acks the rows, and returns their ids.
sub define
{
	my (%given) = @_;
	my ($queue_options, $change, $options) = map { $given{$_} // '' } qw(queue change options);

	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job CASCADE;
SELECT ruststream.create_queue('job', '$form' $queue_options);
ALTER TABLE job ADD extra text;
$change;
SELECT ruststream.subscribe('job', 'job', NULL, retry_delay => '1 h' $options);
CREATE OR REPLACE FUNCTION claim_ids(max_rows integer) RETURNS text LANGUAGE sql AS \$\$
	SELECT string_agg(id, ',') FROM ruststream.claim('job', max_rows)
	WHERE ruststream.settle('job', id, lease => lease) \$\$;
SQL
	return;
}

sub outcomes
{
	return sql(q{SELECT string_agg(coalesce(outcome, 'attempt ' || attempt), ',' ORDER BY id) FROM job});
}

sub last_failure
{
	return sql('SELECT id, sqlstate, message FROM ruststream.failure ORDER BY at DESC LIMIT 1');
}

sub test_sizes
{
	define();
	sql("INSERT INTO job (payload) VALUES ('1'), (${EXPLODING}::jsonb), ('[1e131000]'), (to_jsonb(repeat('a', 100000)))"
	);
	is(sql('SELECT claim_ids(10)'), '1,3,4', "$label: a claim returns the rows around one that is too large");
	is(outcomes(), 'completed,dead,completed,completed', '.. which is dead');
	is(last_failure(), "2|$TOO_LARGE", '.. and has a failure');
	like(sql('SELECT last_error FROM ruststream.status'), qr/larger than 256 MB/, '.. which status shows');
	like(sql(q{SELECT w::text FROM ruststream.why('job', 2) AS w}), qr/larger than 256 MB/, '.. and why, too');

	define(
		change => 'ALTER TABLE job ALTER payload DROP DEFAULT, ALTER payload TYPE text',
		options => q{, on_decode_error => 'discard'});
	sql("INSERT INTO job (payload) VALUES ($EXPLODING), ($EXPLODING), ('no JSON'), ('4')");
	is(sql('SELECT claim_ids(1)'), '3', "$label: a claim of one row passes texts whose JSON is too large");
	is(outcomes(), 'discarded,discarded,completed,attempt 1', '.. and applies on_decode_error');

	define();
	sql("INSERT INTO job (payload, headers) VALUES ('1', jsonb_build_object('a', ${EXPLODING}::jsonb)), ('2', '{}')");
	is(sql('SELECT claim_ids(1)'), '2', "$label: a claim passes headers that are too large");

	for my $policy (qw(retry retry_after))
	{
		define(options => ", on_decode_error => '$policy'");
		sql("INSERT INTO job (payload) VALUES (${EXPLODING}::jsonb), ('2')");
		is(sql(q{SELECT claim_ids(1); SELECT claim_ids(1) IS NULL}), "2\nt", "$label: $policy lets the next row run");
		like(outcomes(), qr/^attempt [23],completed$/, '.. and counts the attempt');
	}

	define(options => q{, on_decode_error => 'retry_after'});
	sql(q{SELECT ruststream.alter_subscription('job', retry_delay => '1 us', max_retry_delay => '1 us')});
	sql("INSERT INTO job (payload) VALUES (${EXPLODING}::jsonb)");
	is(sql('SELECT claim_ids(1) IS NULL'), 't', "$label: a claim ends if its only row is due again at once");
	like(outcomes(), qr/^attempt [23]$/, '.. without using up the attempts');

	define(
		queue => ', groups => true, fifo => true',
		options => q{, group_name => '*', on_error => 'retry', on_decode_error => 'retry'});
	sql(<<"SQL");
INSERT INTO job (payload, group_name) VALUES (($EXPLODING)::jsonb, 'a'), ('2', 'a'), ('3', 'b');
SQL
	is(sql('SELECT claim_ids(1); SELECT claim_ids(10) IS NULL'),
		"3\nt", "$label: only its FIFO group waits for the row");
	sql(q{UPDATE job SET payload = '1' WHERE id = 1; SELECT ruststream.resume('job')});
	is(sql('SELECT claim_ids(10); SELECT claim_ids(10)', new_session => 1),
		"1\n2", '.. and runs in order after a correction');
	return;
}

# The settlement of an expired lease reads the row's key.  A row of this size returns to the system when it is freed.
sub test_expired_lease
{
	define(queue => ', partition_key => true', options => q{, lease => '1 s'});
	sql(<<'SQL');
CREATE FUNCTION rest() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.1); RETURN NEW; END';
CREATE TRIGGER rest BEFORE UPDATE ON job FOR EACH ROW WHEN (NEW.locked_until IS NOT NULL) EXECUTE FUNCTION rest();
ALTER TABLE job ALTER extra SET STORAGE EXTERNAL;
INSERT INTO job (payload, partition_key, extra) VALUES ('1', 'a', repeat('a', 40000000) || chr(8364));
SQL
	sql('SET client_encoding = LATIN1; SELECT claim_ids(1)');
	is(outcomes(), 'dead', "$label: a large row with a key is settled although its lease expires during the claim");
	return;
}

sub test_encoding
{
	my ($byte, $sqlstate) = @_;
	my $bad = "convert_from('\\x$byte', 'SQL_ASCII')";

	define(change => 'ALTER TABLE job ALTER id DROP IDENTITY; ALTER TABLE job ALTER id TYPE text');
	sql(<<"SQL");
INSERT INTO job (id, payload, headers, extra) VALUES ('1', to_jsonb($bad), '{}', ''),
	('2', '2', jsonb_build_object($bad, 'a'), ''), ('3', '3', '{}', $bad), ('4' || $bad, '4', '{}', ''),
	('5', to_jsonb(convert_from('\\xc3a9', 'SQL_ASCII')), '{}', '');
SQL
	is(sql(q{SELECT claim_ids(2)}),
		'5', "$label: a claim passes a bad byte in the payload, headers, a column and the id");
	is(outcomes(), 'dead,dead,dead,dead,completed', '.. and these rows are dead');
	like(
		sql(q{SELECT sqlstate, message FROM ruststream.failure WHERE id = '3' LIMIT 1}),
		qr/^$sqlstate\|the row cannot be sent to a worker: .*0x$byte/,
		'.. with the cause');

	define(queue => ', partition_key => true');
	sql("INSERT INTO job (payload, partition_key) VALUES ('1', $bad), ('2', 'a')");
	is(sql('SELECT claim_ids(1)') . ',' . outcomes(), '2,dead,completed', "$label: .. and one in the key");

	# The handler outlasts a time slice, so that "ruststream work --drain" gets the drain's position.
	sql(<<"SQL");
SELECT ruststream.unsubscribe('job');
CREATE OR REPLACE FUNCTION rest(task jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.11)';
SELECT ruststream.subscribe('job', 'job', 'rest', workers => 0);
INSERT INTO job (payload, partition_key) VALUES ('3', $bad), ('4', $bad);
SQL
	my $progress = '{}';
	$progress = sql("CALL ruststream_internal.drain_slice('job', 1, \$p\$$progress\$p\$)", new_session => 1)
	  while $progress ne '';
	is(outcomes(), 'dead,completed,completed,completed', '.. but a SQL handler gets such a row');

	define();
	sql("INSERT INTO job (payload) VALUES (to_jsonb($bad)), ('2')");
	is( sql(q{SELECT FROM set_config('client_encoding', getdatabaseencoding(), false); SELECT claim_ids(1)}),
		$database =~ /ascii/ ? '1' : '2',
		"$label: without a conversion, only SQL_ASCII passes each byte");
	return;
}

# In quadratic time, each of these statements would take several minutes.
sub test_many_numbers
{
	my $limit = "SET statement_timeout = '${PostgreSQL::Test::Utils::timeout_default}s'";

	define();
	sql(q{INSERT INTO job (payload) VALUES (('[' || repeat('0,', 1500000) || '0]')::jsonb)});
	is(sql("$limit; SELECT length(ruststream_internal.payload_text(payload)) FROM job"),
		4_500_003, "$label: a payload of many numbers can be printed");
	is(sql("$limit; SELECT claim_ids(1)"), '1', '.. and claimed');
	return;
}

for my $edition (qw(extension plain))
{
	for my $case (
		[ 'UTF8', \&test_sizes ],
		[ 'SQL_ASCII', \&test_encoding, 'e9', '22021' ],
		[ 'WIN1252', \&test_encoding, '81', '22P05' ])
	{
		my ($encoding, $test, @arguments) = @$case;

		create_database($edition, $encoding);
		for (qw(row_lock lease))
		{
			($form, $label) = ($_, "$edition, $encoding, $_");
			$test->(@arguments);
		}
		test_expired_lease() if $database eq 'extension_utf8';
		test_many_numbers() if $database eq 'plain_utf8';
	}
}

done_testing();
