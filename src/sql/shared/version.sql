/*
 * version: return the version of the installed schema.  "make" fills it in from the control file.
 */
CREATE OR REPLACE FUNCTION ruststream.version()
RETURNS text
LANGUAGE sql STABLE PARALLEL SAFE
AS $$ SELECT '@VERSION@'::pg_catalog.text $$;

/*
 * lock_for_update: lock our tables and views.  An update calls this before it changes one.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_for_update()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	schemas pg_catalog.oid[] := ARRAY['ruststream'::regnamespace, 'ruststream_internal'::regnamespace];
	callers_timeout pg_catalog.text := current_setting('lock_timeout');
	awaited pg_catalog.regclass := to_regclass('ruststream_internal.subscription');
	views_first boolean := false;
	locking pg_catalog.record;
BEGIN
	/*
	 * Wait for the running deliveries, and keep new ones from starting.  Sessions lock our tables in any order.  To
	 * avoid deadlocks, wait long for only one table, and start again if another is busy.  A reader of a view locks the
	 * view before its tables, so the views come first if one was busy.
	 */
	LOOP
		BEGIN
			FOR locking IN
				SELECT c.oid::regclass AS name, c.relkind = 'v' AS is_view,
					c.oid = awaited OR c.relkind = 'v' AND views_first AS waits
				FROM pg_class AS c WHERE c.relnamespace = ANY (schemas) AND c.relkind IN ('r', 'v')
					-- Skip the objects that other roles have created there, because we cannot lock them.
					AND pg_has_role(c.relowner, 'USAGE')
					-- In the plain SQL edition, an application's INSERT can write this table, and must not wait.
					AND c.oid IS DISTINCT FROM to_regclass('ruststream_internal.backdated')
					-- A role named ruststream creates its views in our schema.  They must keep this option.
					AND NOT EXISTS (
						SELECT FROM pg_options_to_table(c.reloptions) AS o WHERE o.option_name = 'check_option')
				ORDER BY waits DESC, is_view DESC, c.oid DESC
			LOOP
				PERFORM set_config('lock_timeout',
					CASE WHEN locking.waits THEN callers_timeout ELSE '50 ms' END, true);
				-- LOCK on a view would also lock the catalogs that it reads.
				EXECUTE format(CASE WHEN locking.is_view THEN 'ALTER VIEW %s RESET (check_option)' ELSE 'LOCK %s' END,
					locking.name);
			END LOOP;
			EXIT;
		EXCEPTION
			WHEN lock_not_available THEN
				IF locking.waits THEN
					RAISE;
				ELSIF locking.is_view THEN
					views_first := true;
				ELSE
					awaited := locking.name;
				END IF;
		END;
	END LOOP;
	PERFORM set_config('lock_timeout', callers_timeout, true);
END $$;
