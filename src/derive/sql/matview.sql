/*
 * Find materialized views again after a restore, as targets and as sources.
 *
 * The dump has only the name of such a target (see restore.sql), so "target" and "view" are NULL at first.
 */

/*
 * Store those of these relations that are targets, and known only by name.  From then on, the subscription follows a
 * rename or a DROP.
 *
 * A restore calls this when it loads the subscription and when it creates the view, because either can come first.  A
 * parallel restore can do both at the same time, so REFRESH and resume call this too.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.bind_matviews(relations oid[])
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	restored pg_catalog.record;
BEGIN
	-- Even an UPDATE of no rows would make the workers load their subscriptions again.
	FOR restored IN SELECT t.subscription_id, t.relation
		FROM ruststream_internal.derived AS d JOIN ruststream_internal.target AS t USING (subscription_id)
		WHERE d.target IS NULL AND t.relation = ANY (relations)
	LOOP
		UPDATE ruststream_internal.derived AS d
		SET target = restored.relation, view = restored.relation, dumped_name = NULL
		WHERE d.subscription_id = restored.subscription_id;
	END LOOP;
END $$;

/*
 * When a restored subscription is resumed, store its materialized view, if the restore has not.
 * Error: 42P01 there is none.
 *
 * Also add the materialized views that it reads as sources, so that wait_for follows the chain from now on.  The first
 * run finds their columns.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resume_matview()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name pg_catalog.text := (
		SELECT d.dumped_name FROM ruststream_internal.derived AS d WHERE d.subscription_id = new.id);
BEGIN
	IF name IS NOT NULL THEN
		PERFORM ruststream_internal.bind_matviews(ARRAY[t.relation::oid])
		FROM ruststream_internal.target AS t WHERE t.subscription_id = new.id;
		IF NOT FOUND THEN
			RAISE undefined_table USING MESSAGE = format('materialized view %s was not restored', name),
				HINT = format('Create it as the subscription''s owner, or run SELECT ruststream.unsubscribe(%L).',
					new.name);
		END IF;
	END IF;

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
