# One session adds a source while another deletes its subscription.  Our tables have no foreign keys, so only our own
# locks keep a row from outliving its parent.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE a (id integer PRIMARY KEY);
	CREATE TABLE b (id integer PRIMARY KEY);
	CREATE FUNCTION handle(integer) RETURNS void LANGUAGE sql AS '';
	SELECT ruststream.on_change('a', 'handle', workers => 0);
}

teardown
{
	SELECT FROM ruststream_internal.subscription, ruststream.unsubscribe(name);
	DROP TABLE a, b;
	DROP FUNCTION handle;
}

session definer
setup { SET client_min_messages = error; BEGIN; }
step follow		{ SELECT FROM ruststream.on_change('b', 'handle'); }
step defined	{ COMMIT; }

session deleter
setup { SET client_min_messages = error; BEGIN; }
step snapshot		{ SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT; }
step unsubscribe	{ SELECT FROM ruststream.unsubscribe('handle'); }
step deleted		{ COMMIT; }
step left
{
	SELECT (SELECT count(*) FROM ruststream_internal.subscription) AS subscriptions,
		(SELECT count(*) FROM ruststream_internal.source) AS sources;
}

permutation follow unsubscribe defined deleted left

# An older snapshot does not show all rows that must be deleted.
permutation snapshot follow defined unsubscribe deleted left
