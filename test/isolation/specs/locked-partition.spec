# status and why do not wait for a locked partition of a queue, and name it.

setup
{
	SET client_min_messages = error;
	CREATE TABLE parted (id serial, tenant int, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant);
	CREATE TABLE parted_1 PARTITION OF parted FOR VALUES IN (1);
	CREATE TABLE parted_2 PARTITION OF parted FOR VALUES IN (2);
	CREATE INDEX ON parted (id);
	SELECT FROM ruststream.attach_queue('parted', 'id', delete_finished => true);
	SELECT FROM ruststream.subscribe('parted', 'parted', NULL);
	INSERT INTO parted (tenant) VALUES (1), (2);
}

teardown
{
	SELECT FROM ruststream.detach_queue('parted');
	DROP TABLE parted;
}

session migration
setup { BEGIN; }
step lock { LOCK parted_2; }
step commit { COMMIT; }

session reader
step status { SELECT ready, state = 'locked' AS is_locked, s::text LIKE '%parted_2%' AS names_it FROM ruststream.status AS s WHERE subscription = 'parted'; }
step why { SELECT cause, explanation LIKE '%parted_2%' AS names_it FROM ruststream.why('parted', '2'); }

# The plain edition waits for some milliseconds.  The marker keeps the output the same.
permutation lock status(*) why commit status
