/*
 * The lookups of ruststream.exchange that differ between the editions.  extension/claim.sql describes them.
 */

-- Return true if the views show this subscription.  As a subquery, this would slow down each round.
CREATE OR REPLACE FUNCTION ruststream_internal.is_shown(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM ruststream_internal.visible_subscription AS s WHERE s.id = subscription_id);
END $$;

-- The view ruststream.subscriptions would read all subscriptions, so follow its rule only if the table is gone.
-- Each member of queue_settings makes each round slower, so include only those that exchange reads.
CREATE OR REPLACE FUNCTION ruststream_internal.round_subscription(subscription text)
RETURNS TABLE (queue regclass, owner name, queue_settings jsonb, max_attempts integer, workers_per_key integer,
	lease interval, rate_limit integer, rate_period interval, rate_limit_per_key integer)
LANGUAGE sql STABLE
AS $$
SELECT s.queue, ruststream_internal.owner(),
	pg_catalog.jsonb_strip_nulls(pg_catalog.jsonb_build_object('id_column', q.id_column, 'fifo', q.fifo,
		'attempt_column', q.attempt_column, 'group_column', q.group_column, 'payload_column', q.payload_column,
		'locked_until_column', q.locked_until_column, 'partition_key_column', q.partition_key_column,
		'priority_column', q.priority_column, 'processed_at_column', q.processed_at_column,
		'published_at_column', q.published_at_column, 'retry_after_column', q.retry_after_column)),
	s.max_attempts, s.workers_per_key, s.lease, s.rate_limit, s.rate_period, s.rate_limit_per_key
FROM ruststream_internal.subscription AS s
	JOIN ruststream_internal.queue AS q ON q.relation OPERATOR(pg_catalog.=) s.queue
WHERE s.name OPERATOR(pg_catalog.=) $1
	AND (pg_catalog.pg_table_is_visible(s.queue) IS NOT NULL OR ruststream_internal.is_shown(s.id));
$$;

CREATE OR REPLACE FUNCTION ruststream_internal.lost_attempts(subscription text, ids text[])
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.lost_attempts_of((ruststream_internal.subscription_found(subscription)).id, ids);
END $$;
