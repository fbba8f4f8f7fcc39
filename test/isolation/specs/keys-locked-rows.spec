# A claim skips rows that another session has locked, no matter how many they are and which keys
# they have.  It delivers the rows behind them.

setup
{
	SET client_min_messages = warning;
	CREATE TABLE jobs (id int PRIMARY KEY, account int, payload jsonb);
	CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS '';
	INSERT INTO jobs SELECT i, CASE WHEN i <= 20 THEN 0 ELSE i END, '1' FROM generate_series(1, 50) AS i;
}

teardown
{
	SET client_min_messages = warning;
	DROP TABLE jobs CASCADE;
	DROP FUNCTION handle;
}

session worker
setup
{
	SET client_min_messages = warning;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', lock_key => format('account-%saccount%s', chr(123), chr(125)), delete_finished => true);
	SELECT ruststream.subscribe('keys', 'jobs', 'handle', workers => 0);
}
step drain	{ CALL ruststream.drain('keys'); }
step left	{ SELECT string_agg(id::text, ' ' ORDER BY id) FROM jobs; }

session other
step begin	{ BEGIN; }
step first	{ SELECT count(*) FROM (SELECT FROM jobs WHERE id = 1 FOR UPDATE) AS locked; }
step many	{ SELECT count(*) FROM (SELECT FROM jobs WHERE id BETWEEN 21 AND 45 FOR UPDATE) AS locked; }
step commit	{ COMMIT; }

# The first of many rows with the same key is locked.
permutation begin first drain left commit drain left
# More rows are locked than one search reads, each with a different key.
permutation begin many drain left commit drain left
