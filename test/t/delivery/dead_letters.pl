# What the headers of an ended task may quote, and which rows redrive takes for dead letters, in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('dead_letters', extension => 0);
my $edition;

sql_connects_to($node, database => \$edition, setup => 'SET client_min_messages = error');

# Each of these statements fails with an error that quotes the row of the table "salary".
my %failing = (
	check => 'UPDATE salary SET amount = 0',
	not_null => 'UPDATE salary SET amount = NULL',
	unique => 'INSERT INTO salary TABLE salary',
	deferred => 'INSERT INTO payment SELECT iban || 1 FROM salary',
	view => 'UPDATE low_salary SET amount = 99',
	json => q{PERFORM ('[' || iban)::json FROM salary},
	dynamic => q{EXECUTE format('SELECT %L, 1 / 0', (SELECT s FROM salary AS s))},
	raised_again => q{DECLARE detail text; BEGIN UPDATE salary SET amount = 0; EXCEPTION WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL; RAISE 'no raise' USING DETAIL = detail; END});

sub test_errors
{
	my ($name, $settings) = @_;

	sql("SELECT ruststream.create_queue('$name', groups => true)");
	for my $kind (sort keys %failing)
	{
		sql(<<"SQL");
CREATE OR REPLACE FUNCTION $kind\_error(task jsonb) RETURNS void LANGUAGE plpgsql AS \$\$ BEGIN $failing{$kind}; END \$\$;
SELECT ruststream.subscribe('$name $kind', '$name', '$kind\_error', workers => 0, $settings);
SELECT ruststream.publish('$name', '1', group_name => '$name $kind');
CALL ruststream.drain('$name $kind');
SQL
	}
	is( sql("SELECT count(headers -> 'ruststream-reason'), string_agg(headers::text, '') ~ 'SECRET' FROM $name"),
		keys(%failing) . '|f',
		"$edition, $name: the headers have the reason, but quote no row");
	is(sql(<<"SQL"), scalar keys %failing, '.. which the failure keeps');
SELECT count(DISTINCT subscription) FROM ruststream.failure
WHERE queue = '$name'::regclass AND concat(detail, context) ~ 'SECRET'
SQL
	return;
}

sub test_outside_workers
{
	my $error = "CheckViolation: refused\nDETAIL:  Failing row contains (a)\n\nSECRET).";
	my $traceback = "$error\n\nDuring handling:\n\nTraceback (most recent call last):\nValueError: late";
	my %expected = (
		"failed('refused', '23514', \$\$$traceback\$\$)" =>
		  "refused|CheckViolation: refused\nDETAIL: ...\nTraceback (most recent call last):\nValueError: late",
		"failed('refused', '23505', 'Key (iban)=(SECRET) already exists.')" => 'refused|Key (iban)=(...',
		"failed('refused', NULL, 'Error [SQL: SELECT 1] [parameters: SECRET]')" => 'refused|Error [SQL: ...',
		q{failed($$Duplicate entry 'SECRET' for key 'iban'$$)} => q{Duplicate entry '...' for key 'iban'|},
		"dead_letter(\$\$$error\$\$)" => 'CheckViolation: refused|DETAIL: ...',
		"discard(\$\$$error\$\$)" => "CheckViolation: refused\nDETAIL: ...|");

	sql(q{SELECT ruststream.subscribe('outside', ruststream.create_queue('outside', 'lease'), NULL, max_attempts => 1)}
	);
	for my $outcome (sort keys %expected)
	{
		my $id = sql(q{SELECT ruststream.publish('outside', '1')});

		sql("SELECT ruststream.settle('outside', id, ruststream.$outcome, lease) FROM ruststream.claim('outside')");
		is( sql("SELECT headers ->> 'ruststream-reason', headers ->> 'ruststream-detail' FROM outside WHERE id = $id"),
			$expected{$outcome}, "$edition: an outside worker's text loses only the part that can quote a row");
	}
	return;
}

sub test_redrive
{
	my $groups = q{SELECT string_agg(kind, ' ' ORDER BY id) FROM bare};
	my $redrive = sub { ($node->psql($edition, "SELECT ruststream.redrive('bare'$_[0])"))[2] };
	my $refusal = qr/no known origin.*may have been published.*with its id/s;

	sql(<<'SQL');
CREATE TABLE bare (id int PRIMARY KEY, kind text NOT NULL, attempt int NOT NULL DEFAULT 1, done timestamptz);
CREATE INDEX ON bare (kind, id) WHERE done IS NULL;
SELECT ruststream.attach_queue('bare', 'id', group_column => 'kind', attempt_column => 'attempt',
	processed_at_column => 'done', fifo => true);
SELECT ruststream.subscribe('charge', 'bare', NULL, on_error => 'retry', dead_letter => 'refund');
SELECT ruststream.subscribe('mail', 'bare', NULL, on_error => 'retry', dead_letter => 'bounced');
SELECT ruststream.subscribe('refund', 'bare', NULL, on_error => 'retry');
INSERT INTO bare VALUES (1, 'bounced');
SQL
	is(sql(q{SELECT ruststream.redrive('bare')}), 1, "$edition: an empty group with a reader does not prevent redrive");
	sql(q{INSERT INTO bare VALUES (2, 'refund'), (3, 'refund'), (4, 'bounced')});
	like($redrive->($_), $refusal, '.. but a row that may be a published task does')
	  for '', q{, group_name => 'charge'};
	is(sql($groups), 'mail refund refund bounced', '.. and no row moves');
	$redrive->($_) for q{, group_name => 'mail'}, ', 2';
	is(sql($groups), 'mail charge refund mail', '.. unless the call names another group, or the task');
	sql(q{SELECT ruststream.unsubscribe('refund'), ruststream.unsubscribe('mail');
		SELECT ruststream.subscribe('all', 'bare', NULL, group_name => '*', on_error => 'retry', shares_rows => true)});
	like($redrive->(''), $refusal, 'a subscription to all groups is a reader too');

	sql(<<'SQL');
ALTER TABLE bare ADD headers jsonb DEFAULT '[]';
SELECT ruststream.attach_queue('bare', 'id', group_column => 'kind', attempt_column => 'attempt',
	processed_at_column => 'done', fifo => true, headers_column => 'headers');
SQL
	like($redrive->($_), qr/NOTICE: +tasks without a known origin stay/, 'redrive reports the rows that it skips')
	  for '', q{, group_name => 'charge'};
	is($redrive->(q{, group_name => 'mail'}), '', '.. unless the call names another group');
	return;
}

for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition");
	sql($edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION ruststream');
	sql(<<'SQL');
CREATE TABLE salary (iban text UNIQUE, amount int NOT NULL CHECK (amount > 0));
CREATE TABLE payment (iban text REFERENCES salary (iban) DEFERRABLE INITIALLY DEFERRED);
CREATE VIEW low_salary AS SELECT * FROM salary WHERE amount < 10 WITH CHECK OPTION;
INSERT INTO salary VALUES ('SECRET', 5);
SQL
	test_errors('in_place', 'max_attempts => 1');
	test_errors('moved', q{max_attempts => 1, dead_letter => 'failed'});
	test_errors('discarded', q{on_error => 'discard'});
	like(
		sql(q{SELECT headers ->> 'ruststream-detail' FROM in_place WHERE group_name = 'in_place dynamic'}),
		qr/\APL\/pgSQL function dynamic_error\(jsonb\) line 1 at EXECUTE\ndelivery of row/,
		"$edition: a dead task keeps its call stack");
	test_outside_workers();
	test_redrive();
}

done_testing();
