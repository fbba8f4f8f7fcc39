/*
 * Keep the sources in step with the catalog: after DDL, after a DROP, and in a copy of the database.
 */

-- Add or update the row of a source.
CREATE OR REPLACE FUNCTION ruststream_internal.store_source(s ruststream_internal.source)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
INSERT INTO ruststream_internal.source (id, subscription_id, relation, key_query, recorded, recorded_numbers, watched,
	watched_numbers, is_traced, partitions, fingerprint, backfill, key_types)
VALUES (s.id, s.subscription_id, s.relation, s.key_query, s.recorded, s.recorded_numbers, s.watched,
	s.watched_numbers, s.is_traced, s.partitions, s.fingerprint, s.backfill, s.key_types)
ON CONFLICT (subscription_id, relation) DO UPDATE
SET (id, key_query, recorded, recorded_numbers, watched, watched_numbers, partitions, fingerprint, backfill, key_types)
	= (s.id, s.key_query, s.recorded, s.recorded_numbers, s.watched, s.watched_numbers, s.partitions, s.fingerprint,
		s.backfill, s.key_types);
$$;

-- Return a subscription, or NULL if it is a copy or does not exist.
CREATE OR REPLACE FUNCTION ruststream_internal.subscription_here(id integer, OUT u ruststream_internal.subscription)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	SELECT s.* INTO u FROM ruststream_internal.subscription AS s
	WHERE s.id = $1 AND ruststream_internal.is_here(s.database, s.catalog, s.system_identifier);
END $$;

-- Give new partitions their TRUNCATE trigger.  Skip a table that is in use.
CREATE OR REPLACE FUNCTION ruststream_internal.follow_partitions(u ruststream_internal.subscription,
	s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = 1
AS $$
DECLARE
	partition pg_catalog.oid;
BEGIN
	FOR partition IN SELECT c.oid
		FROM jsonb_each(s.fingerprint -> 'tables') AS t JOIN pg_class AS c ON c.oid = t.key::oid
		WHERE c.oid = ANY (s.partitions) AND t.value ->> 'truncate' IS NULL
			AND ruststream_internal.may_set_trigger(u.owner, s.relation, c.oid)
	LOOP
		BEGIN
			PERFORM ruststream_internal.set_trigger(u.name, partition, false);
		EXCEPTION
			WHEN lock_not_available OR object_in_use OR insufficient_privilege OR undefined_table THEN
				PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
					format('could not create a trigger on partition %s', partition::regclass));
		END;
	END LOOP;
END $$;

-- Store a new look at a source.  Let the partitions that it has lost since "old" lose their TRUNCATE trigger.
CREATE OR REPLACE FUNCTION ruststream_internal.store_inspected_source(old ruststream_internal.source,
	new ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.store_source(new);
	PERFORM ruststream_internal.add_pending(new.subscription_id, c.oid)
	FROM jsonb_object_keys(old.fingerprint -> 'tables') AS t JOIN pg_class AS c ON c.oid = t::oid
	WHERE NOT new.fingerprint -> 'tables' ? t AND NOT EXISTS (
		SELECT FROM ruststream_internal.source AS s
		WHERE s.subscription_id = new.subscription_id AND s.relation = c.oid);
END $$;

-- Return the partitions whose rows DETACH CONCURRENTLY has hidden between two looks.
CREATE OR REPLACE FUNCTION ruststream_internal.newly_hidden(old ruststream_internal.source,
	new ruststream_internal.source)
RETURNS oid[]
LANGUAGE sql IMMUTABLE
AS $$
SELECT ARRAY(SELECT p FROM unnest(new.partitions) AS p
	WHERE new.fingerprint #> ARRAY['tables', p::text, 'is_hidden']
		> old.fingerprint #> ARRAY['tables', p::text, 'is_hidden']);
$$;

-- Do the work of follow for one source.  Return true if its changes are not being recorded.
CREATE OR REPLACE FUNCTION ruststream_internal.follow_source(u ruststream_internal.subscription,
	old ruststream_internal.source, may_lock boolean)
RETURNS boolean
LANGUAGE plpgsql
AS $$
DECLARE
	new ruststream_internal.source := ruststream_internal.inspect_source(u.name, u.owner, old);
	difference pg_catalog.record;
	hidden pg_catalog.oid[];
BEGIN
	IF may_lock AND NOT new.fingerprint ? 'gap' AND new.fingerprint @? '$.tables.*.truncate ? (@ == null)'
		AND NOT ruststream_internal.is_pending(new)
	THEN
		PERFORM ruststream_internal.follow_partitions(u, new);
		new := ruststream_internal.inspect_source(u.name, u.owner, old);
	END IF;
	IF old IS NOT DISTINCT FROM new THEN
		RETURN new.fingerprint ? 'gap';
	END IF;
	BEGIN
		-- ALTER TABLE notes new files before it waits for the table, which our caller may have locked.  Waiting for
		-- that command would be a deadlock, and new files alone call for no work.
		IF (old.fingerprint - 'tables', old.partitions) = (new.fingerprint - 'tables', new.partitions)
			AND NOT (ruststream_internal.compare(old, new)).is_stale
			AND ruststream_internal.newly_hidden(old, new) = '{}'
		THEN
			SELECT s.* INTO old FROM ruststream_internal.source AS s WHERE s.id = old.id FOR NO KEY UPDATE SKIP LOCKED;
		ELSE
			SELECT s.* INTO old FROM ruststream_internal.source AS s WHERE s.id = old.id FOR NO KEY UPDATE;
		END IF;
	EXCEPTION
		WHEN serialization_failure THEN
			PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
				format('could not update a source of subscription "%s"', u.name));
			RETURN false; -- a session with a newer snapshot has looked
	END;
	IF old.id IS NULL THEN
		RETURN false;
	END IF;
	new := ruststream_internal.inspect_source(u.name, u.owner, old);
	IF old IS DISTINCT FROM new THEN
		PERFORM ruststream_internal.store_inspected_source(old, new);
	END IF;
	IF new.fingerprint ? 'gap' THEN
		RETURN true;
	END IF;
	difference := ruststream_internal.compare(old, new);
	hidden := ruststream_internal.newly_hidden(old, new);
	INSERT INTO ruststream_internal.change (subscription_id, kind, source_id, part)
		SELECT u.id, 'table', new.id, p FROM unnest(new.partitions) AS p
		WHERE p <> ALL (old.partitions) AND NOT difference.is_stale OR p = ANY (hidden);
	IF FOUND THEN
		PERFORM ruststream_internal.wake_runs(u.id);
	END IF;
	-- The mappings of a derived table cannot join hidden rows, which are neither in their table nor in the log.
	IF difference.is_stale OR hidden <> '{}' AND new.is_traced THEN
		PERFORM ruststream_internal.request_refresh(u.id, difference.lost);
	END IF;
	RETURN false;
END $$;

/*
 * Compare the sources with the catalog.  If they have changed in a way that fires no trigger, ask for their keys again.
 * If nothing has changed, write nothing and wait for nothing.
 *
 * With may_lock, also complete the triggers where that is possible at once.  That blocks writers until the commit.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow(subscription_id integer, may_lock boolean DEFAULT true)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here($1);
	s ruststream_internal.source;
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = u.id) THEN
		PERFORM ruststream_internal.follow_fingerprint(u.id);
	END IF;
	FOR s IN SELECT * FROM ruststream_internal.source AS o WHERE o.subscription_id = u.id ORDER BY o.id LOOP
		-- The gap is stored first, so that the second look asks for a refresh.
		CONTINUE WHEN ruststream_internal.follow_source(u, s, may_lock) IS NOT TRUE;
		CONTINUE WHEN NOT may_lock;
		CONTINUE WHEN NOT ruststream_internal.restore_triggers(u.name, u.owner, s.relation);
		PERFORM ruststream_internal.follow_source(u, o, true) FROM ruststream_internal.source AS o WHERE o.id = s.id;
	END LOOP;
END $$;

-- Raise an error with a hint if a subscription cannot follow its sources.  Write nothing.
CREATE OR REPLACE FUNCTION ruststream_internal.check_sources(subscription_id integer)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here($1);
	is_derived boolean := EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = u.id);
	s ruststream_internal.source;
	rival pg_catalog.regclass;
BEGIN
	IF is_derived THEN
		PERFORM ruststream_internal.check_derived(u);
	END IF;
	FOR s IN SELECT * FROM ruststream_internal.source AS o WHERE o.subscription_id = u.id ORDER BY o.id LOOP
		s := ruststream_internal.rebind(s);
		PERFORM ruststream_internal.check_bound(u.name, u.owner, s);
		CONTINUE WHEN s.is_traced;
		PERFORM ruststream_internal.check_fit(s, u.handler_oid);
		FOREACH rival IN ARRAY ruststream_internal.rivals_of_table(s) LOOP
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('another table has taken the name %s from source %s', rival, s.relation),
				HINT = 'Call ruststream.on_change for the table that the function reads.';
		END LOOP;
	END LOOP;
	IF NOT FOUND AND NOT is_derived AND u.id IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING MESSAGE = format('subscription "%s" follows no table', u.name),
			HINT = 'Add one with ruststream.on_change, or unsubscribe.';
	END IF;
END $$;

-- Delete a subscription.  Return false if another session has done so.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_subscription(id integer)
RETURNS boolean
LANGUAGE plpgsql
AS $$
BEGIN
	DELETE FROM ruststream_internal.failure_history AS f WHERE f.subscription_id = $1;
	DELETE FROM ruststream_internal.subscription AS u WHERE u.id = $1;
	RETURN FOUND;
END $$;

/*
 * Delete the subscriptions whose targets were dropped.  This warns, because a migration that creates a materialized
 * view again would otherwise leave it stale in silence.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_targets()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	gone pg_catalog.record;
BEGIN
	FOR gone IN SELECT d.subscription_id, o.object_type, o.object_identity
		FROM pg_event_trigger_dropped_objects() AS o
			JOIN ruststream_internal.derived AS d ON d.target = o.objid
		WHERE o.object_type IN ('table', 'materialized view') ORDER BY d.subscription_id
	LOOP
		IF ruststream_internal.forget_subscription(gone.subscription_id) THEN
			RAISE WARNING 'the subscription of % % was deleted with it', gone.object_type, gone.object_identity
				USING HINT = 'If you create it again, repeat the call of ruststream.derive with all its arguments.';
		END IF;
	END LOOP;
END $$;

/*
 * Delete the sources whose tables were dropped, and the subscriptions of on_change that have no other.  Also note the
 * dropped view of a derived table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_sources()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	gone pg_catalog.record;
BEGIN
	-- forget_targets misses a subscription that is newer than the snapshot, and the dependents of a partial aggregate.
	PERFORM ruststream_internal.forget_subscription(d.subscription_id) FROM ruststream_internal.derived AS d
	WHERE d.target IS NOT NULL AND NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = d.target);
	FOR gone IN SELECT d.subscription_id, d.view FROM ruststream_internal.derived AS d
		WHERE d.view IS NOT NULL AND NOT EXISTS (SELECT FROM pg_class AS v WHERE v.oid = d.view) ORDER BY 1
	LOOP
		-- A concurrent call of derive may have stored a new view.
		UPDATE ruststream_internal.derived AS d SET view = NULL
		WHERE d.subscription_id = gone.subscription_id AND d.view = gone.view;
	END LOOP;
	FOR gone IN SELECT u.id, u.name, array_agg(s.id) AS sources
		FROM ruststream_internal.source AS s JOIN ruststream_internal.subscription AS u ON u.id = s.subscription_id
		WHERE NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = s.relation) GROUP BY u.id, u.name ORDER BY u.id
	LOOP
		DELETE FROM ruststream_internal.source AS s WHERE s.id = ANY (gone.sources);
		CONTINUE WHEN NOT FOUND;
		IF EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.subscription_id = gone.id)
			OR EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = gone.id)
		THEN
			PERFORM ruststream_internal.request_refresh(gone.id, 'a table that it followed was dropped');
		ELSIF ruststream_internal.forget_subscription(gone.id) THEN
			PERFORM ruststream_internal.report_deleted(gone.name, 'its last source');
		END IF;
	END LOOP;
END $$;

/*
 * When a copied subscription is resumed, find its columns by name and take a new look, because the stored OIDs and
 * column numbers mean nothing here.  If triggers had to be repaired, ask for all keys.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resume_sources()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.source;
	gap pg_catalog.text;
	lacks_triggers boolean;
BEGIN
	IF ruststream_internal.is_here(old.database, old.catalog, old.system_identifier) THEN
		RETURN NULL;
	END IF;
	PERFORM ruststream_internal.stop_runs(new.id);
	PERFORM ruststream_internal.renew_log(new.id);
	UPDATE ruststream_internal.pending AS p SET is_restored = false, added_by = DEFAULT WHERE p.is_restored;
	PERFORM ruststream_internal.reconcile_at_commit();
	UPDATE ruststream_internal.derived AS d SET numbers = NULL WHERE d.subscription_id = new.id;
	FOR s IN SELECT * FROM ruststream_internal.source AS o WHERE o.subscription_id = new.id ORDER BY o.id LOOP
		gap := 'changes were not recorded after this error: ' || (s.fingerprint ->> 'gap');
		lacks_triggers := EXISTS (
			SELECT FROM ruststream_internal.lacking_triggers(new.name, s.relation) AS l WHERE l.is_needed);
		IF NOT s.is_traced THEN
			PERFORM ruststream_internal.repair_triggers(new.name, new.owner, s.relation);
		ELSIF lacks_triggers THEN
			PERFORM ruststream_internal.add_pending(new.id, s.relation);
		END IF;
		IF lacks_triggers OR gap IS NOT NULL THEN
			PERFORM ruststream_internal.request_refresh(new.id, gap);
		END IF;
		s.recorded_numbers := NULL;
		s.watched_numbers := NULL;
		s.fingerprint := jsonb_build_object('names', coalesce(s.fingerprint -> 'names', '{}'));
		s := ruststream_internal.with_fingerprint(new.name, new.owner, ruststream_internal.rebind(s));
		PERFORM ruststream_internal.store_source(ruststream_internal.inspect_source(new.name, new.owner, s));
	END LOOP;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER resume_sources AFTER UPDATE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (new.kind IN ('change', 'view')
		AND (old.database, old.catalog, old.system_identifier) <> (new.database, new.catalog, new.system_identifier))
	EXECUTE FUNCTION ruststream_internal.resume_sources();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER resume_sources;
