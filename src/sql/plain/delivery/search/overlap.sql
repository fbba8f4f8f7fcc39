/*
 * workers_per_key above 1: the rows of a partition key overlap.
 *
 * In the row lock form, a key has that many group locks, whose numbers are the seeds of the hash.  In the lease form, a
 * claim counts the key's leases under its one group lock.  Expired leases count too, because they can still be
 * extended.
 *
 * Twin: src/backend/delivery/search/ordering_group.c
 */

/*
 * The function head_N of such a subscription: lock the first row of a key that is not running, if the key has a free
 * permit.  If no row is taken, an error releases the group lock.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.overlap_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := {claim_time};
	ordering_group {ordering_group_type} := ordering_group_text;
	id {id_type};
	has_permit boolean;
	leases bigint;
	result ruststream_internal.delivery;
BEGIN
	{use_path}
	FOR number IN 0 .. [[row_lock: {workers_per_key} - 1]] [[lease: 0]] LOOP
		has_permit := pg_try_advisory_xact_lock(hashtextextended(concat({group_lock}, ordering_group), number));
		EXIT WHEN has_permit;
	END LOOP;
	IF has_permit [[lease: AND {workers_per_key} > (
		SELECT count(*) FROM {table} AS q WHERE {leased_of_ordering_group} AND q.{locked_until} > now)]]
	THEN
		SELECT * INTO result FROM ruststream_internal.next_{subscription}(
			1, skipped_ids, returns, horizon, quarantined_ids, NULL, ordering_group_text, NULL, false, false, busy,
			path);
	END IF;
	id := result.id;
	[[lease:
	-- If the row needs the permit of an expired lease, lock that lease, so that the stamp can revoke it.
	SELECT count(*) INTO leases FROM {other_leases};
	IF leases >= {workers_per_key} THEN
		SELECT leases - count(*) INTO leases FROM (
			SELECT FROM {other_leases} AND {has_expired} {lock_rows}) AS expired;
	END IF;]]
	IF id IS NULL OR leases >= {workers_per_key} THEN
		RAISE SQLSTATE 'RS000';
	END IF;
	RETURN result;
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN NULL;
END$template$::pg_catalog.text;
$$;
