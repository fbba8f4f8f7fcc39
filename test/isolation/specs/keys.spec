# Advisory lock form.  Only one session at a time holds a key, across all tables, including
# external sessions that hold pg_advisory_lock(hashtextextended(key, 0)).  A claim skips all rows
# whose key another session holds, no matter how many.  The next holder of a key sees everything
# that the previous one has committed, at repeatable read too.  This is test (m) of the snapshot rule.

setup
{
	SET client_min_messages = error;
	CREATE TABLE account (id integer PRIMARY KEY, balance integer);
	INSERT INTO account VALUES (7, 100), (8, 100);
	CREATE TABLE deposit (id integer PRIMARY KEY, account integer, attempt integer DEFAULT 1);
	CREATE TABLE withdrawal (LIKE deposit INCLUDING ALL);
	CREATE TABLE done (task text, attempt integer, seen integer, session name DEFAULT current_setting('application_name'));

	-- Waits for the advisory lock that its session names.
	CREATE FUNCTION work(key integer, task text, attempt integer, amount integer) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done SELECT work.task, work.attempt, a.balance FROM account AS a WHERE a.id = key;
		PERFORM pg_advisory_xact_lock(1, current_setting('test.gate')::integer);
		UPDATE account SET balance = balance + amount WHERE id = key;
	END $$;
	CREATE FUNCTION put(r deposit) RETURNS void
	LANGUAGE sql AS $$ SELECT work(r.account, 'deposit ' || r.id, r.attempt, 10) $$;
	CREATE FUNCTION take(r withdrawal) RETURNS void
	LANGUAGE sql AS $$ SELECT work(r.account, 'withdrawal ' || r.id, r.attempt, -10) $$;

	SELECT ruststream.attach_queue('deposit', 'id', attempt_column => 'attempt', lock_key => U&'accounts-\007Baccount\007D',
		isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('withdrawal', 'id', attempt_column => 'attempt', lock_key => U&'accounts-\007Baccount\007D',
		isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.subscribe('put', 'deposit', 'put', workers => 0, retry_delay => '0');
	SELECT ruststream.subscribe('take', 'withdrawal', 'take', workers => 0, retry_delay => '0');
	-- more rows of the same account than one search reads
	INSERT INTO deposit SELECT i, 7 FROM generate_series(1, 20) AS i;
	INSERT INTO deposit VALUES (21, 8);
	INSERT INTO withdrawal VALUES (1, 7);
}

teardown
{
	DROP FUNCTION work, put, take;
	DROP TABLE deposit, withdrawal, account, done;
}

session first
setup		{ SET application_name = 'first'; SET test.gate = 1; }
step put	{ CALL ruststream.drain('put', 1); }

session second
setup		{ SET application_name = 'second'; SET test.gate = 2; }
step put2	{ CALL ruststream.drain('put', 1); }
step take2	{ CALL ruststream.drain('take', 1); }

session other
step close		{ SELECT pg_advisory_lock(1, 1); }
step open		{ SELECT pg_advisory_unlock(1, 1); }
step lock		{ SELECT pg_advisory_lock(hashtextextended('accounts-7', 0)); }
step unlock		{ SELECT pg_advisory_unlock(hashtextextended('accounts-7', 0)); }
step share		{ SELECT pg_advisory_lock_shared(hashtextextended('accounts-7', 0)); }
step unshare	{ SELECT pg_advisory_unlock_shared(hashtextextended('accounts-7', 0)); }
# An external client locks the key before it takes a row.
step try		{ SELECT pg_try_advisory_lock(hashtextextended('accounts-7', 0)) AS got; }
# A candidate that was not taken does not stay locked.
step nowait		{ SELECT count(*) FROM (SELECT 1 FROM deposit FOR UPDATE NOWAIT) AS d; }
step show		{ SELECT task, attempt, seen, session FROM done ORDER BY 1; }
step left		{ SELECT count(*) AS left, max(attempt) FROM deposit; }

# While the first session has account 7, another gets account 8 but no row of account 7 in either table.
permutation close put put2 take2 show nowait open show take2 show left
# Meanwhile an external client cannot lock the key.
permutation close put try open try unlock
# An external session holds the key, exclusively or shared.
permutation lock put2 put2 take2 show unlock take2 show left
permutation share put2 take2 show unshare take2 show
