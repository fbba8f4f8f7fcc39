# The calls that status and why advise must not touch the tasks of another group.  This file also tests retry_now.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('advice', extension => 0);
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
my $edition;

sql_connects_to($node, database => \$edition, role => 'app', setup => 'SET client_min_messages = error');

# Return the SQLSTATE of a statement.
sub state_of
{
	my ($statement, $role) = @_;

	return sql("\n\\set ON_ERROR_STOP off\n$statement \\g /dev/null\n\\echo :SQLSTATE", role => $role);
}

sub advised_redrive
{
	my $explanation = sql("SELECT explanation FROM ruststream.status WHERE subscription = '$_[0]'");

	return $explanation =~ /(ruststream\.redrive\(.*?\))/ ? "SELECT $1" : die "no advice in: $explanation";
}

# Execute a statement.  It must change the tasks of the group "it's mail", and no task of the group "charge".
sub changes_only_mail
{
	my ($statement, $name) = @_;
	my $rows = 'SELECT ctid, * FROM job WHERE payload::text = ';
	my ($mail, $charge) = map { sql("$rows '$_' ORDER BY id") } 1, 2;

	sql($statement);
	isnt(sql("$rows '1' ORDER BY id"), $mail, "$edition: $name changes its own group");
	is(sql("$rows '2' ORDER BY id"), $charge, "$edition: .. and no other");
	return;
}

# Give both groups the same tasks.  Those of "it's mail" have odd ids and the payload 1, the others the payload 2.
sub make_groups
{
	my ($options) = @_;

	return sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job;
SELECT ruststream.create_queue('job', groups => true);
SELECT ruststream.subscribe(name, 'job', 'give_up', workers => 0, group_name => group_name $options)
FROM (VALUES ('mail', 'it''s mail'), ('charge', 'charge')) AS s (name, group_name);
INSERT INTO job (group_name, payload) SELECT (ARRAY['it''s mail', 'charge'])[n % 2 + 1], to_jsonb(n % 2 + 1)
FROM generate_series(0, 3) AS n;
SQL
}

sub drain_both { return sql(q{CALL ruststream.drain('mail'); CALL ruststream.drain('charge')}) }

sub test_status
{
	for my $options ('', q{, dead_letter => 'grave'})
	{
		for my $dead (1, 2)
		{
			make_groups($options);
			sql("DELETE FROM job WHERE id > 2 * $dead");
			drain_both();
			sql(q{SELECT ruststream.subscribe('mail', 'job', NULL, group_name => 'it''s mail'} . "$options)");
			changes_only_mail(advised_redrive('mail'), "the advice for $dead dead tasks$options");
		}
	}

	# The dead letters of both groups lose their origin.
	make_groups(q{, dead_letter => 'grave'});
	drain_both();
	sql(q{UPDATE job SET headers = '{}';
		SELECT ruststream.subscribe('mail', 'job', NULL, group_name => 'it''s mail', dead_letter => 'grave')});
	is(state_of(q{SELECT ruststream.redrive('job', group_name => 'it''s mail')}),
		'55000', "$edition: a group adopts no dead letter of unknown origin");
	changes_only_mail(q{SELECT ruststream.redrive('job', 1, 'it''s mail')}, 'a call with the id');
	sql(q{SELECT ruststream.subscribe('post', 'job', NULL, dead_letter => 'bin');
		INSERT INTO job (group_name) VALUES ('bin')});
	is(sql(advised_redrive('post')), 1, "$edition: such rows do not hinder a group with its own dead-letter group");

	sql(<<'SQL');
CREATE TABLE headless (id int PRIMARY KEY, kind text NOT NULL);
CREATE INDEX ON headless (kind, id);
SELECT ruststream.attach_queue('headless', 'id', group_column => 'kind', delete_finished => true);
SELECT ruststream.subscribe(name, 'headless', NULL, dead_letter => 'grave') FROM unnest('{a,b}'::text[]) AS name;
INSERT INTO headless VALUES (1, 'grave');
SELECT ruststream.create_queue('ordered', groups => true, fifo => true);
SELECT ruststream.subscribe('ordered', 'ordered', NULL, group_name => '*', on_error => 'retry_after');
INSERT INTO ordered (group_name, processed_at, outcome) VALUES ('a', now(), 'dead'), ('b', now(), 'dead');
SQL
	is(state_of(q{SELECT ruststream.redrive('headless', group_name => 'a')}),
		'55000', "$edition: a group adopts nothing in a table without headers");
	is(sql(advised_redrive('a') =~ s/\bID\b/1/r), 1, "$edition: .. so the advice has an id");
	is(sql(advised_redrive('ordered')), 2, "$edition: the advice for all groups covers all of them");

	# Task 3 is a dead letter of "ordered".  Tasks 4 and 5 have died in the subscription that reads such letters.
	sql(<<'SQL');
SELECT ruststream.subscribe('ordered', 'ordered', NULL, group_name => '*', dead_letter => 'morgue', on_error => 'retry_after');
SELECT ruststream.subscribe('morgue', 'ordered', NULL, dead_letter => 'tomb', on_error => 'retry_after');
INSERT INTO ordered (group_name, headers, processed_at, outcome)
VALUES ('morgue', '{"ruststream-origin-group": "a"}', NULL, NULL), ('morgue', '{}', now(), 'dead'),
	('tomb', '{"ruststream-origin-group": "morgue"}', NULL, NULL);
SQL
	is(sql(advised_redrive('ordered') . '; SELECT group_name, outcome FROM ordered WHERE id > 2 ORDER BY id'),
		"1\na|\nmorgue|dead\ntomb|", "$edition: .. but not the subscription that reads its dead letters");

	# Task 6 was published to the dead-letter group, for the subscription that reads it.
	sql(q{SELECT ruststream.publish('ordered', '6', 'morgue')});
	is(sql(q{SELECT ruststream.redrive('ordered', group_name => '*'); SELECT group_name FROM ordered WHERE id = 6}),
		"0\nmorgue", "$edition: .. and does not take that subscription's own task for a dead letter");
	sql(<<'SQL');
SELECT ruststream.create_queue('tiers', 'lease', groups => true);
SELECT ruststream.subscribe('fast', 'tiers', NULL, dead_letter => 'slow'), ruststream.subscribe('slow', 'tiers', NULL);
INSERT INTO tiers (group_name, headers) VALUES ('slow', '{"ruststream-origin-group": "fast"}'), ('slow', '{}');
SQL
	is(sql(advised_redrive('fast') . '; SELECT group_name FROM tiers ORDER BY id'),
		"1\nfast\nslow", "$edition: the advice for one group spares such a task too");
	is(sql(q{SELECT ruststream.redrive('tiers', 2)}), 1, "$edition: .. which moves only with its id");
	return;
}

sub test_why
{
	my $drain = q{CALL ruststream.drain('mail'); CALL ruststream.drain('charge')};
	my $unserved = q{UPDATE job SET published_at = '2001-01-01', retry_after = '2001-01-01';};

	# The plain edition misses workers only if the subscription wants some.
	$unserved .= q{SELECT ruststream.alter_subscription('mail', workers => 1)} if $edition eq 'plain';

	# Each case puts the tasks of both groups into the same situation.
	for my $case (
		[ dead => $drain ],
		[ dead_letter => $drain, q{, dead_letter => 'grave'} ],
		[ not_due => q{UPDATE job SET retry_after = now() + '1 d'} ],
		[ cancelled => q{SELECT ruststream.cancel('job', id) FROM job} ],
		[ discarded => q{UPDATE job SET processed_at = now(), outcome = 'discarded'} ],
		[ no_workers => $unserved ],
		[
			no_subscription => q{ALTER TABLE job ALTER group_name DROP NOT NULL;
			UPDATE job SET group_name = NULL WHERE id <= 2}
		])
	{
		my ($cause, $setup, $options) = @$case;

		make_groups($options // '');
		sql($setup);
		changes_only_mail(sql("SELECT remedy FROM ruststream.why('job', 1) WHERE cause = '$cause'"),
			"the remedy for $cause");
	}
	return;
}

sub test_retry_now
{
	my $due = q{SELECT string_agg(id || ':' || attempt, ' ' ORDER BY id) FROM later WHERE retry_after <= now()};

	sql(<<'SQL');
SELECT ruststream.create_queue('later', 'lease', groups => true);
SELECT ruststream.subscribe(name, 'later', NULL, retry_delay => '1 d', max_retry_delay => '1 d')
FROM unnest('{x,y}'::text[]) AS name;
INSERT INTO later (group_name) VALUES ('x'), ('x'), ('y'), ('x');
SELECT ruststream.settle(name, id, ruststream.failed('down'), lease)
FROM unnest('{x,y}'::text[]) AS name, ruststream.claim(name, 9);
SELECT ruststream.cancel('later', 4);
SELECT ruststream.publish('later', '{}', 'x', delay => '1 d');
BEGIN; SELECT ruststream.retry_now('later'); ROLLBACK;
SQL
	is(sql($due), '', "$edition: a rollback undoes retry_now");
	is(sql(q{SELECT ruststream.retry_now('later', 3, 'x')}), 0, "$edition: a task must match both id and group");
	is(sql("SELECT ruststream.retry_now('later', 1); $due"),
		"1\n1:2", "$edition: id chooses a task, which keeps its attempt");
	is(sql("SELECT ruststream.retry_now('later', group_name => 'x'); $due"),
		"1\n1:2 2:2", "$edition: group_name chooses a group, without its due, ended and delayed tasks");
	is(sql("SELECT ruststream.retry_now('later'); $due"), "1\n1:2 2:2 3:2", "$edition: the default is all groups");
	is(sql(q{SELECT ruststream.retry_now('later', 4), ruststream.retry_now('later', '5')}),
		'0|1', "$edition: with an id, it also ends the delay of a new task, but not of an ended one");
	is(sql(q{SELECT count(*) FROM ruststream.claim('x', 9)}), 3, "$edition: a worker gets the tasks");

	sql(<<'SQL');
CREATE TABLE uncounted (id int PRIMARY KEY, due timestamptz NOT NULL DEFAULT 'infinity');
CREATE INDEX ON uncounted (due, id);
SELECT ruststream.attach_queue('uncounted', 'id', retry_after_column => 'due', delete_finished => true);
INSERT INTO uncounted VALUES (1);
SELECT ruststream.schedule('yearly', '@yearly', command => 'SELECT');
SQL
	is(state_of("SELECT ruststream.retry_now($_)"), '55000', "$edition: retry_now($_) lacks a column")
	  for q{'headless'}, q{'headless', 1}, q{'uncounted'};
	is(sql(q{SELECT ruststream.retry_now('uncounted', 1)}), 1, "$edition: with an id, it needs no attempt column");

	for my $case (
		[ '22004', 'NULL' ],
		[ '22004', q{'later', NULL::text} ],
		[ '22P02', q{'later', 'x'} ],
		[ '22023', q{'uncounted', group_name => 'x'} ],
		[ '42704', q{'seen'} ],
		[ '42809', q{'ruststream.schedule'}, $edition eq 'extension' ? $superuser : undef ],
		[ '42501', q{'later'}, 'stranger' ])
	{
		my ($state, $arguments, $role) = @$case;

		is( join(' ', map { state_of("SELECT ruststream.$_($arguments)", $role) } qw(retry_now redrive)),
			"$state $state",
			"$edition: retry_now($arguments) is refused like redrive");
	}
	return;
}

# A superuser's call must not run the application's trigger as that superuser.
sub test_role_of_triggers
{
	sql(<<'SQL');
UPDATE later SET retry_after = 'infinity', locked_until = NULL WHERE id = 1;
UPDATE later SET outcome = 'dead' WHERE id = 4;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO seen VALUES (current_user); RETURN NEW; END';
CREATE TRIGGER note BEFORE UPDATE ON later FOR EACH ROW EXECUTE FUNCTION note();
SQL
	is( join(' ', map { state_of("SELECT ruststream.$_('later')", $superuser) } qw(retry_now redrive)) . '|'
		  . sql(q{SELECT string_agg(role, ' ') FROM seen}),
		$edition eq 'extension' ? '00000 00000|app app' : '42501 42501|',
		"$edition: retry_now protects a superuser like redrive");

	sql(q{UPDATE later SET retry_after = 'infinity' WHERE id = 1; TRUNCATE seen});
	my $remedy = sql(q{SELECT remedy FROM ruststream.why('later', 1) WHERE cause = 'not_due'});
	is( state_of($remedy, $superuser) . '|' . sql('SELECT role FROM seen'),
		$edition eq 'extension' ? '00000|app' : '42501|',
		"$edition: .. and so does the remedy for not_due");
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE stranger LOGIN');
for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	sql(slurp_file(plain_script())) if $edition eq 'plain';
	sql(<<'SQL');
CREATE TABLE seen (role text);
CREATE FUNCTION give_up(task jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.dead_letter()';
SQL
	test_status();
	test_why();
	test_retry_now();
	test_role_of_triggers();
}

done_testing();
