/*
 * Follow the life of a materialized view that is derived in place: its drop, its replacement and its restore.
 *
 * Its row in ruststream_internal.derived has the same target and view.  Both are NULL after a DROP, and in a restored
 * dump until resume.  "names" then leads to its successor.
 *
 * The restore of a materialized view that is a source is here too, whether it is derived or not.
 */

-- After a call of derive, store the name by which a later call finds the subscription for a successor.
CREATE OR REPLACE FUNCTION ruststream_internal.store_name(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.derived := (SELECT o FROM ruststream_internal.derived AS o WHERE o.subscription_id = $1);
	wanted pg_catalog.text[] := CASE WHEN d.target = d.view THEN ARRAY[d.target::text] END;
BEGIN
	IF d.names IS DISTINCT FROM wanted THEN
		UPDATE ruststream_internal.derived AS o SET names = wanted WHERE o.subscription_id = $1;
	END IF;
	PERFORM ruststream_internal.follow_swap(d.target);
END $$;

-- Raise an error with a hint if a subscription has no materialized view that it can write, or the wrong one.
CREATE OR REPLACE FUNCTION ruststream_internal.check_matview(subscription text, d ruststream_internal.derived)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF d.target IS NULL THEN
		RAISE undefined_table USING MESSAGE = format('materialized view %s was dropped', d.names[1]),
			HINT = format('Create it again and call ruststream.derive for it, '
				'or run SELECT ruststream.unsubscribe(%L).', ruststream_internal.unambiguous_name(subscription));
	ELSIF NOT (SELECT c.relispopulated FROM pg_class AS c WHERE c.oid = d.target) THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('materialized view %s has not been populated', d.target),
			HINT = format('Run REFRESH MATERIALIZED VIEW %s.', d.target);
	ELSIF EXISTS (SELECT FROM pg_class AS c WHERE c.oid = to_regclass(d.names[1]) AND c.relkind = 'm'
		AND ruststream_internal.can_succeed(d, c.oid)
		AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS o WHERE o.target = c.oid))
	THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('another materialized view has taken the name %s from %s', d.names[1], d.target),
			HINT = 'Call ruststream.derive for the one that should stay fresh.';
	END IF;
END $$;

/*
 * Delete the sources of dropped materialized views.  Their subscriptions stay, and are broken, because
 * a migration that creates the view again would otherwise leave it stale in silence.  But delete a subscription if
 * the view's schema is dropped too, or if its successor is already derived.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_matviews()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	schemas pg_catalog.text[] := ARRAY(
		SELECT o.object_name FROM pg_event_trigger_dropped_objects() AS o WHERE o.object_type = 'schema');
	gone pg_catalog.record;
BEGIN
	FOR gone IN SELECT u.id, u.name, d.names, o.objid, o.schema_name, o.object_identity
		FROM pg_event_trigger_dropped_objects() AS o JOIN ruststream_internal.derived AS d ON d.target = o.objid
			JOIN ruststream_internal.subscription AS u ON u.id = d.subscription_id
		WHERE o.object_type = 'materialized view' ORDER BY u.id
	LOOP
		UPDATE ruststream_internal.derived AS d
		SET target = NULL, view = NULL, columns = '{}', numbers = NULL, is_periodic = false,
			names = d.names || gone.object_identity
		WHERE d.subscription_id = gone.id AND d.target = gone.objid;
		CONTINUE WHEN NOT FOUND;
		DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = gone.id;
		PERFORM ruststream_internal.follow_swap(to_regclass(gone.names[1]));
		CONTINUE WHEN gone.schema_name = ANY (schemas)
			OR NOT EXISTS (SELECT FROM ruststream_internal.subscription AS u WHERE u.id = gone.id);
		RAISE NOTICE 'subscription "%" is broken without materialized view %', gone.name, gone.object_identity USING
			HINT = format('Call ruststream.derive for its successor, or run SELECT ruststream.unsubscribe(%L).',
				ruststream_internal.unambiguous_name(gone.name));
	END LOOP;
	PERFORM ruststream_internal.forget_subscription(d.subscription_id, 'its schema')
	FROM ruststream_internal.derived AS d
	WHERE d.target IS NULL AND (parse_ident(ruststream_internal.target_name(d)))[1] = ANY (schemas)
	ORDER BY d.subscription_id;
END $$;

/*
 * When a restored subscription is resumed, find its materialized view by name.  A view without columns had been dropped
 * before the dump.
 *
 * Also add the materialized views that it reads as sources, so that wait_for follows the chain from now on.  The first
 * run finds their columns.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resume_matview()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	UPDATE ruststream_internal.derived AS d SET target = c.oid, view = c.oid FROM pg_class AS c
	WHERE d.subscription_id = new.id AND d.target IS NULL AND d.columns <> '{}'
		AND c.oid = to_regclass(d.names[cardinality(d.names)]) AND c.relkind = 'm'
		AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS o WHERE o.target = c.oid);

	WITH RECURSIVE reads (relation, kind) AS (
		SELECT d.view::oid, 'v'::"char" FROM ruststream_internal.derived AS d WHERE d.subscription_id = new.id
		UNION
		SELECT c.oid, c.relkind FROM reads AS r JOIN pg_rewrite AS w ON w.ev_class = r.relation AND w.ev_type = '1'
			JOIN pg_depend AS p ON p.classid = w.tableoid AND p.objid = w.oid
			JOIN pg_class AS c ON c.tableoid = p.refclassid AND c.oid = p.refobjid
		WHERE r.kind = 'v' AND c.oid <> r.relation)
	INSERT INTO ruststream_internal.source (subscription_id, relation, recorded, recorded_numbers, is_traced, backfill)
	SELECT new.id, r.relation, '{}', '{}', true, false FROM reads AS r WHERE r.kind = 'm'
	ON CONFLICT (subscription_id, relation) DO NOTHING;
	RETURN NULL;
END $$;

-- Triggers fire in the order of their names, so this one precedes resume_sources.
CREATE OR REPLACE TRIGGER resume_matview AFTER UPDATE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (new.kind IN ('change', 'view')
		AND (old.database, old.catalog, old.system_identifier) <> (new.database, new.catalog, new.system_identifier))
	EXECUTE FUNCTION ruststream_internal.resume_matview();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER resume_matview;
