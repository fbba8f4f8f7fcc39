# On SQLite, no task sees the state that the SQL handler of an earlier task has left on the connection.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use List::Util qw(max);
use Test::More;

$ENV{RUSTSTREAM_SHARES_LONGER} = 1;

my $TASKS = 12;
my @SINGLY = qw(--deliveries-per-commit 1);
my @SHARED = qw(--deliveries-per-commit 3);
my @OFF = qw(--transactional off);

# Record how much state the handler finds at its start.  The last term is 1 only with case_sensitive_like.
my $LOOK = q{INSERT INTO effect (id) SELECT (SELECT count(*) FROM temp.sqlite_master) + last_insert_rowid()
	+ (SELECT count(*) FROM pragma_database_list WHERE name NOT IN ('main', 'temp')) + ('a' NOT LIKE 'A')};
my $OBJECTS = q{CREATE TEMP TABLE "an ""item" (n UNIQUE); INSERT INTO "an ""item" VALUES (1);
	CREATE INDEX by_n ON "an ""item" (n); CREATE TEMP VIEW items AS SELECT * FROM "an ""item";
	CREATE TEMP TRIGGER noted AFTER INSERT ON main.effect BEGIN SELECT 1; END};

# Subscribe, and drain a backlog.  Return the most calls of the handler in one transaction.
sub drain
{
	my ($table, $handler, @options) = @_;

	sql("DELETE FROM effect; DELETE FROM $table; INSERT INTO $table (payload) VALUES " . join ', ', ('(1)') x $TASKS);
	must('subscribe', url(), $table, $table, qw(--retry-delay 1h --handler), $handler, @options);
	my (undef, $out, $err) = run('work', url(), $table, qw(--drain --trace));
	return max(map { scalar(() = /^HANDLER/mg) } split /^BEGIN/m, "$out$err");
}

# Check that this many handlers have committed, and that none has found any state.
sub is_clean
{
	my ($count, $name) = @_;
	return is(sql(q{SELECT count(*) || ' ' || sum(id) FROM effect}), "$count 0", $name);
}

new_database();

# Each case has its statements, and the number of its tasks that can share a commit.
for my $case (
	[ 'a table, an index, a view and a trigger', $OBJECTS, 3 ],
	[ 'only a trigger', 'CREATE TEMP TRIGGER noted AFTER INSERT ON effect BEGIN SELECT 1; END', 3 ],
	[ "a table with the queue's name", 'CREATE TABLE TEMP.leased (n); CREATE TEMP TABLE keyed (n)', 3 ],
	[ 'a virtual table', 'CREATE VIRTUAL TABLE temp.words USING fts5 (word)', 3 ],
	[
		'tables that refer to each other',
		'CREATE TEMP TABLE a (n PRIMARY KEY REFERENCES b); CREATE TEMP TABLE b (n PRIMARY KEY REFERENCES a DEFERRABLE'
		  . ' INITIALLY DEFERRED); INSERT INTO b VALUES (1); INSERT INTO a VALUES (1)',
		3
	],
	[ 'a PRAGMA that only reads', q{SELECT * FROM pragma_table_info('effect')}, 3 ],
	[ 'AUTOINCREMENT', 'CREATE TEMP TABLE counted (n INTEGER PRIMARY KEY AUTOINCREMENT)', 1 ],
	[ 'ATTACH', q{ATTACH ':memory:' AS scratch; CREATE TABLE scratch.item (n)}, 1 ],
	[ 'ATTACH and DETACH', q{ATTACH ':memory:' AS scratch; DETACH scratch}, 3 ],
	[ 'a setting', 'PRAGMA case_sensitive_like = on', 1 ])
{
	my ($name, $statements, $sharing) = @$case;

	is(drain('leased', "$LOOK; $statements", @SHARED, qw(--transactional on)),
		$sharing, "$name: the number of tasks per commit");
	is_clean($TASKS, '.. and no task finds any state');
	drain('keyed', "$LOOK; $statements", @OFF);
	is_clean($TASKS, '.. nor with advisory locks, and without a transaction');
}

# The third task, and each third one after it, fails after it has changed the connection.
my $FAIL = q{SELECT json('broken') WHERE :id % 3 = 0};
for my $statements ($OBJECTS, q{ATTACH ':memory:' AS scratch})
{
	my ($name) = $statements =~ /^(\w+)/;

	new_database();
	drain('leased', "$LOOK; $statements; $FAIL", @SINGLY);
	is_clean($TASKS * 2 / 3, "$name: no task finds the state of a failed one");
	drain('leased', "$LOOK; $statements; $FAIL", @SHARED);
	is_clean($TASKS * 2 / 3, '.. nor with shared commits');
	drain('leased', "$LOOK; $statements; $FAIL", @SINGLY, @OFF);
	is_clean($TASKS, '.. nor without a transaction');
	is(sql('SELECT DISTINCT message FROM ruststream_failure'), 'malformed JSON',
		'.. and the failure keeps its message');
	drain('leased', "$LOOK; $statements; BEGIN; $FAIL; COMMIT", @SINGLY, @OFF);
	is_clean($TASKS, ".. nor after a failure in the handler's own transaction");
	drain('leased', "$LOOK; $statements", @SINGLY, @OFF, qw(--batch-size 4));
	is_clean($TASKS / 4, '.. nor does a batch find the state of an earlier one');
}

new_database();
sql('CREATE TABLE parent (id INTEGER PRIMARY KEY); CREATE TABLE child (parent REFERENCES parent)');
drain('leased', "$LOOK; $OBJECTS; INSERT INTO child SELECT 1 WHERE :id > 1");
is_clean(1, 'foreign keys are still enforced after the worker has dropped temporary tables');

done_testing();
