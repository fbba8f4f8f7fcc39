/*
 * derive and verify, and the functions with which src/derive/define stores a definition.
 *
 * A derived table is a subscription of on_change with a row in ruststream_internal.derived.
 */

/*
 * Give a subscription to another role, for a call of derive that then defines its sources and settings again.
 *
 * Delete all that the former owner has chosen or computed, apart from the target's rows.  Its search path must not
 * choose the new owner's code, and its keys and failures may quote rows that the new owner cannot read.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.change_owner(subscription_id integer, owner oid)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	UPDATE ruststream_internal.subscription AS u
	SET owner = $2, search_path = NULL, settings = NULL WHERE u.id = $1;
	PERFORM ruststream_internal.stop_runs($1);
	PERFORM ruststream_internal.drop_partials($1);
	PERFORM ruststream_internal.remove_traced_source($1, s.relation)
	FROM ruststream_internal.source AS s WHERE s.subscription_id = $1;
	PERFORM ruststream_internal.request_refresh($1, NULL);
	DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.kind <> 'refresh';
	DELETE FROM ruststream_internal.waiting AS w WHERE w.subscription_id = $1;
	DELETE FROM ruststream_internal.progress AS p WHERE p.subscription_id = $1;
	DELETE FROM ruststream_internal.failure_history AS f WHERE f.subscription_id = $1;
END $$;

/*
 * Return the triggers that a restore has left on these sources, under any label that this target could have got.
 * The label depends on the order of the calls, so a repeated call need not get the label that the original had.
 *
 * The original may have been renamed, so definitions() passes its label in a setting.  Any role can set that, but it
 * could as well give that name to its view.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.orphans_of(target regclass, sources oid[])
RETURNS TABLE (label text, relation regclass)
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT o.subscription, o.relation
FROM pg_class AS c, ruststream_internal.orphan AS o
WHERE c.oid = target AND o.relation = ANY (sources)
	AND o.subscription IN (target::text, concat(substring(o.subscription, '^[0-9]+_'), c.relname)::name::text,
		current_setting('ruststream_session.former_name', true));
$$;

-- Let the sources of a new derived table lose those triggers.
CREATE OR REPLACE FUNCTION ruststream_internal.retire_orphans(subscription_id integer)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
INSERT INTO ruststream_internal.pending (subscription_id, name, relation)
SELECT 0, o.label, o.relation
FROM ruststream_internal.derived AS d, ruststream_internal.orphans_of(d.target,
	ARRAY(SELECT s.relation::oid FROM ruststream_internal.source AS s WHERE s.subscription_id = $1)) AS o
WHERE d.subscription_id = $1;
$$;

/*
 * Return true if a table was a target before a restore that has left out its subscription.  Either the call comes from
 * definitions(), or the sources still have the target's triggers.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.was_derived(target regclass, sources oid[])
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(current_setting('ruststream_session.former_name', true), '') <> ''
	OR EXISTS (SELECT FROM ruststream_internal.orphans_of(target, sources));
$$;

/*
 * Add this session's work_mem, and the custom settings among those that a view names.  Skip a setting that has no
 * value, that an ordinary role cannot set, or that is ours.  This runs as the subscription's owner.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.add_view_settings(settings jsonb, named text[])
RETURNS jsonb
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT settings || jsonb_strip_nulls(jsonb_object_agg(n, current_setting(n, true)))
FROM unnest('work_mem'::text || named) AS n
WHERE n = 'work_mem' OR n LIKE '%.%' AND n !~* '^ruststream(_session)?[.]'
	AND NOT EXISTS (SELECT FROM pg_settings AS s WHERE lower(s.name) = lower(n) AND s.context <> 'user');
$$;

-- Store the settings with which runs work.  If one that affects values has changed, ask for all keys.
CREATE OR REPLACE FUNCTION ruststream_internal.configure_derived(subscription_id integer, settings jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	old pg_catalog.jsonb := (ruststream_internal.subscription_here($1)).settings;
BEGIN
	IF old IS DISTINCT FROM settings THEN
		PERFORM ruststream_internal.stop_runs($1);
		UPDATE ruststream_internal.subscription AS s SET settings = $2 WHERE s.id = $1;
	END IF;
	IF old - 'work_mem' IS DISTINCT FROM settings - 'work_mem' THEN
		PERFORM ruststream_internal.request_refresh($1, NULL, 'fill');
	END IF;
END $$;

-- Store target_lag.  A new value ends the cooldowns, because they may be too long for it.
CREATE OR REPLACE FUNCTION ruststream_internal.store_target_lag(subscription_id integer, target_lag interval)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF $2 IS DISTINCT FROM (SELECT d.target_lag FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1) THEN
		PERFORM ruststream_internal.stop_runs($1);
		UPDATE ruststream_internal.derived AS d SET target_lag = $2 WHERE d.subscription_id = $1;
		UPDATE ruststream_internal.progress AS p
		SET live_cooldown = DEFAULT, bulk_cooldown = DEFAULT, split_cooldown = DEFAULT
		WHERE p.subscription_id = $1;
		PERFORM ruststream_internal.wake_runs($1);
	END IF;
END $$;

-- Return true if a source of a subscription lacks a trigger that it needs, and is not about to get it.
CREATE OR REPLACE FUNCTION ruststream_internal.lacks_triggers(subscription_id integer)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (
	SELECT FROM ruststream_internal.subscription AS u JOIN ruststream_internal.source AS s ON s.subscription_id = u.id,
		ruststream_internal.lacking_triggers(u.name, s.relation) AS l
	WHERE u.id = $1 AND l.is_needed AND NOT ruststream_internal.is_pending(s));
$$;

-- Stop following a table that the view no longer reads.
CREATE OR REPLACE FUNCTION ruststream_internal.remove_traced_source(subscription_id integer, relation regclass)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1 FOR UPDATE; -- see delete_parts
DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = $1 AND s.relation = $2;
$$;

/*
 * Follow a table of the view with these columns; "watched" is NULL for all.  Return true if the former definition may
 * have missed changes.  Only a call of derive creates triggers that were dropped.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.define_traced_source(subscription_id integer, relation regclass,
	recorded smallint[], watched smallint[], is_call boolean)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	u ruststream_internal.subscription;
	old ruststream_internal.source;
	s ruststream_internal.source;
BEGIN
	PERFORM FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1 FOR UPDATE; -- see delete_parts
	u := ruststream_internal.subscription_here($1);
	IF u.id IS NULL THEN
		RAISE serialization_failure USING MESSAGE = 'could not serialize access due to concurrent update';
	END IF;
	SELECT o.* INTO old FROM ruststream_internal.source AS o WHERE o.subscription_id = $1 AND o.relation = $2;
	IF (recorded, watched) IS NOT DISTINCT FROM (old.recorded_numbers, old.watched_numbers) AND NOT (is_call
		AND EXISTS (SELECT FROM ruststream_internal.lacking_triggers(u.name, $2) AS l WHERE l.is_needed))
	THEN
		RETURN false;
	END IF;
	IF NOT is_call AND old.id IS NOT NULL THEN
		PERFORM ruststream_internal.check_bound(u.name, u.owner, old);
	END IF;
	PERFORM ruststream_internal.add_pending($1, relation);
	SELECT relation, true, false,
		coalesce(array_agg(a.attname ORDER BY array_position(recorded, a.attnum))
			FILTER (WHERE a.attnum = ANY (recorded)), '{}'),
		CASE WHEN watched IS NOT NULL THEN
			coalesce(array_agg(a.attname ORDER BY a.attnum) FILTER (WHERE a.attnum = ANY (watched)), '{}') END
	INTO s.relation, s.is_traced, s.backfill, s.recorded, s.watched
	FROM pg_attribute AS a WHERE a.attrelid = relation;
	PERFORM ruststream_internal.replace_source(u, s, false);
	RETURN true;
END $$;

-- Store a definition whose sources have been stored, while runs are stopped.  If "is_stale", the target may be wrong.
CREATE OR REPLACE FUNCTION ruststream_internal.store_derived(subscription_id integer, target regclass, view regclass,
	key name[], reset name[], columns name[], numbers smallint[], run_key name[], consistent boolean,
	refresh_interval interval, deltas boolean, has_deltas boolean, is_periodic boolean, run_types regtype[],
	is_stale boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	old ruststream_internal.derived := (SELECT o FROM ruststream_internal.derived AS o WHERE o.subscription_id = $1);
	new ruststream_internal.derived
		:= ROW($1, target, view, key, reset, columns, numbers, run_key, consistent, refresh_interval, deltas,
			has_deltas, old.target_lag, is_periodic, run_types, old.fingerprint, old.dumped_name);
BEGIN
	IF old IS DISTINCT FROM new THEN
		INSERT INTO ruststream_internal.derived (subscription_id, target, view, key, reset, columns, numbers, run_key,
			consistent, refresh_interval, deltas, has_deltas, is_periodic, run_types)
		VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)
		ON CONFLICT ON CONSTRAINT derived_pkey DO UPDATE
		SET (target, view, key, reset, columns, numbers, run_key, consistent, refresh_interval, deltas, has_deltas,
			is_periodic, run_types) = ($2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14);
	END IF;
	IF (old.columns, old.reset) IS DISTINCT FROM (columns, reset) THEN
		PERFORM ruststream_internal.check_target_queue(u.queue, u.transactional, u.dead_letter_group IS NOT NULL)
		FROM ruststream_internal.subscription AS u
		WHERE $2 IN (SELECT o.target FROM ruststream_internal.derived_with(u.queue) AS o);
	END IF;
	PERFORM ruststream_internal.follow_fingerprint($1);
	IF is_stale OR (old.key, old.run_key, old.run_types, old.consistent) <> (key, run_key, run_types, consistent) THEN
		PERFORM ruststream_internal.request_refresh($1, NULL, 'fill');
	END IF;
	-- The waiting keys have other columns.  The refresh has got their oldest origin_xid.
	IF (old.run_key, old.run_types) <> (run_key, run_types) THEN
		DELETE FROM ruststream_internal.waiting AS w WHERE w.subscription_id = $1;
		DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.kind = 'keys';
		UPDATE ruststream_internal.progress AS p SET refresh_position = NULL, refresh_rows = 0
		WHERE p.subscription_id = $1;
	END IF;
	PERFORM ruststream_internal.check_sources($1);
END $$;

/*
 * derive: keep a materialized view fresh in place, or keep a table equal to a view.  Workers fill the target after the
 * commit.  Returns the target.  Its subscription has the target's name, and is deleted when the target is dropped.
 *
 *	target		a materialized view, which gets an index unless it has one on the key.  With a view, it is
 *				the name of a table, which is created unless it exists.  A table may have extra columns
 *	view		a view whose owner has SELECT and TRIGGER on its sources; NULL: the target's own query
 *	key			the columns by which runs find rows, perhaps none.  They may hold NULL.  In a table they must be unique.
 *				If NULL, they are inferred from the view or from a unique index of the table
 *	reset		extra columns that get their defaults when a run changes their row
 *	refresh_interval
 *				the time between two periodic refreshes, which find the keys that the clock has changed; NULL: one
 *				minute.  If it is given, the view may have inputs that cannot be watched, and all keys are refreshed
 *	consistent	never split work, so that the whole target is always the view's result at one moment.  Excludes
 *				periodic refreshes.  If the view reads a target, that must be its only source, and consistent too
 *	deltas		keep hidden partial aggregates, so that a change costs the same in a group of any size;
 *				NULL: from the time when a change would be expensive without them
 *	target_lag	shorten cooldowns so that the target is at most this stale, if its runs allow that.  A run may also wait
 *				for half of it.  '0': there are no cooldowns
 *	..			as for on_change
 *
 * An expensive run is followed by a cooldown (core/pacing.c).  ruststream.sources has the cost of each source, and
 * of periodic refreshes.
 *
 * Runs use the search_path, TimeZone and similar settings of this call, but a superuser's runs search only pg_catalog.
 * They also keep work_mem, and the custom settings that the view names.
 * The view's owner owns the subscription and a new table, whichever member calls.  A repeated call changes nothing.
 *
 * The call blocks no reader or writer of a source.  A source gets its triggers at the commit, or later if it is in use.
 *
 * Errors: those of on_change; 0A000 the view cannot be followed, or only with refresh_interval or without consistent;
 * 42P19 the target would be derived from itself.  Only for a table: 23505 the key is not unique; 42P16 no key can be
 * inferred; 42P16 or 42804 an existing table does not fit; 55000 it has rows that the view does not return.
 */
CREATE OR REPLACE FUNCTION ruststream.derive(
	target text,
	view regclass DEFAULT NULL,
	key name[] DEFAULT NULL,
	reset name[] DEFAULT NULL,
	refresh_interval interval DEFAULT NULL,
	consistent boolean DEFAULT false,
	deltas boolean DEFAULT NULL,
	target_lag interval DEFAULT NULL,
	workers integer DEFAULT NULL,
	timeout interval DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL)
RETURNS regclass
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_derive';

/*
 * explain: return what derive would do for a view or a materialized view, with one row per source.  The row for the
 * clock has no source.  This plans the view as its owner, but does not execute it.  It changes nothing, and takes only
 * ACCESS SHARE locks, which it releases.
 *
 *	key				as for derive
 *	key_columns		the key that derive would use
 *	method			'deltas', 'keys', 'scan' (a run reads a whole table) or 'full'
 *	relative_cost	the estimated work for one changed row, where a REFRESH is 1
 *
 * An error becomes a single row with the method 'refused' and the reason in "note".  That includes a locked relation,
 * and a caller without the privileges of the view's owner.
 */
CREATE OR REPLACE FUNCTION ruststream.explain(view regclass, key name[] DEFAULT NULL)
RETURNS TABLE (source regclass, key_columns name[], method text, relative_cost real, missing_index text, note text)
LANGUAGE c ROWS 3
AS 'MODULE_PATHNAME', 'rs_sql_explain';

/*
 * verify: return the keys whose rows differ between a target of derive and its query.  A notice counts the differing
 * rows that were skipped because their keys wait, keep failing, or would be found by a periodic refresh.  If a periodic
 * refresh would refresh all keys, only duplicates can be judged.
 *
 *	repair		also refresh these keys, after the commit
 *	key			written as in ruststream.failure
 *	difference	'missing', 'extra', 'duplicate' (in a table's view), or 'differs in' and the columns
 *
 * Only members of the subscription's owner may call it.  Errors: 42809 not a derived table, 42501, 55000 rows differ
 * while a refresh or very many changes wait, or REASSIGN OWNED has paused it, and the reason if it is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.verify(target regclass, repair boolean DEFAULT false)
RETURNS TABLE (key text, difference text)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_verify';
