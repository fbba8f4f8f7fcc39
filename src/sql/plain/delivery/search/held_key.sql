/*
 * A failed task that keeps its place holds its partition key, even while retry_after delays it.  keeps_place() says
 * which subscriptions have this rule.
 *
 * The claim order would put such a task behind the later tasks of its key.  So claims look for it in the index of
 * retries, which has the unfinished rows that have used an attempt and have no lease.
 */

-- Return the pieces of the templates that concern held keys.  They may use the pieces of templates().
CREATE OR REPLACE FUNCTION ruststream_internal.held_key_pieces()
RETURNS text[]
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY[
	/*
	 * head_N: replace the first due row by the row that holds the key.  That row may have an expired lease.
	 *
	 * This must follow the check of the leases.  A settlement takes no group lock, so a row that fails between the
	 * two statements would otherwise be missed by both.
	 */
	['prefer_holder', '[[keeps_place: IF head IS NOT NULL THEN
		head := COALESCE(
			[[lease: (SELECT q.{id} FROM {table} AS q WHERE leases > 0 AND {leased_of_ordering_group}
				AND ({is_own} AND q.{attempt} > 1 AND q.{id} <> ALL (quarantined)) IS TRUE LIMIT 1),]]
			(SELECT q.{id} {retries_of_key} AND q.{id} <> ALL (quarantined) {retry_order} LIMIT 1),
			head);
	END IF;]]'],
	-- claim_N: a key that is held until a later time counts as one whose rows all wait.
	['or_is_held', '[[keeps_place: OR (SELECT q.{retry_after} > now {retries_of_key} {retry_order} LIMIT 1)]]'],
	/*
	 * jump_N: move "nearest" over the keys that directly follow it, and that are held until a later time.  Stop after
	 * some hundred, because the rest of jump_N is cheaper for held keys that have no due row.
	 */
	['pass_held_keys', '[[keeps_place: FOR held IN
		SELECT r.key, r.is_due OR (
				SELECT true FROM {table} AS q
				WHERE {open_rows} AND q.{ordering_group} > r.previous AND q.{ordering_group} < r.key {key_order} LIMIT 1
			) AS stops
		FROM (
			SELECT q.{ordering_group}, q.{retry_after} <= now,
				COALESCE(lag(q.{ordering_group}) OVER ({retry_order} ROWS CURRENT ROW), nearest)
			{retries} AND q.{ordering_group} > nearest {retry_order} LIMIT 300) AS r (key, is_due, previous)
	LOOP
		EXIT WHEN held.stops;
		nearest := held.key;
	END LOOP;]]'],
	['retries_of_key', '{retries} AND q.{ordering_group} >= ordering_group AND q.{ordering_group} <= ordering_group'],
	['retries', 'FROM {table} AS q WHERE {own_rows} AND q.{attempt} > 1 [[lease: AND q.{locked_until} IS NULL]]'],
	['retry_order', 'ORDER BY q.{ordering_group}, q.{id}']];
$$;
