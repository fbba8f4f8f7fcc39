/*
 * Create the index of retries (shared/key_order.sql) for the stored subscriptions that need it.  lock.sql has locked
 * their tables.  CREATE INDEX runs a table's code only as the table's owner.
 */
DO $$
BEGIN
	PERFORM ruststream_internal.create_retry_index(ruststream_internal.queue_without_retry_index(q.relation))
	FROM unnest(ARRAY(
		SELECT DISTINCT c.oid FROM ruststream_internal.subscription AS s JOIN pg_class AS c ON c.oid = s.queue
		WHERE s.on_error = 'retry' ORDER BY 1)) AS q (relation);
END $$;
