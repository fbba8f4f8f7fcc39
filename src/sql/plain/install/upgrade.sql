/*
 * Prepare an existing installation for the files that follow, which replace its routines and views.
 *
 * upgrade/lock.sql has skipped the table "backdated".  A step that changes it makes the application's writes wait.
 */

	-- Each subscription is checked again before its next delivery, and its functions are generated again.
	DELETE FROM ruststream_internal.memo WHERE kind = 'checked';
	FOR command IN SELECT 'DROP FUNCTION ' || p.oid::regprocedure FROM pg_proc AS p
		WHERE p.pronamespace = internal AND p.proname ~ '^[a-z]+_[0-9]+$' AND installed < installing
	LOOP
		EXECUTE command;
	END LOOP;

	public_objects := ruststream_internal.public_objects();
	old_objects := ARRAY(SELECT p.oid FROM pg_proc AS p WHERE p.pronamespace = ANY (schemas)
		UNION ALL SELECT c.oid FROM pg_class AS c WHERE c.relnamespace = ANY (schemas)
		UNION ALL SELECT t.oid FROM pg_type AS t WHERE t.typnamespace = ANY (schemas)) || schemas;
	old_routines := ARRAY(SELECT p.ctid FROM pg_proc AS p
		WHERE p.pronamespace = ANY (schemas) AND p.proname !~ '^([a-z]+_[0-9]+|install)$');
	executors := (SELECT string_agg(e.name, ', ') FROM (
		SELECT coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC')
		FROM pg_proc AS p CROSS JOIN aclexplode(p.proacl) AS g
		WHERE p.ctid = ANY (old_routines) AND p.pronamespace = internal
		GROUP BY g.grantee
		HAVING count(DISTINCT p.oid) = (
			SELECT count(*) FROM pg_proc AS o WHERE o.ctid = ANY (old_routines) AND o.pronamespace = internal)
	) AS e (name));

	-- The steps for this edition's own objects, oldest first.  They follow the rules of upgrade/steps.sql.
	IF EXISTS (SELECT FROM pg_proc AS p
		WHERE p.pronamespace = internal AND p.proname = 'try_to_delete' AND 'done' <> ALL (p.proargnames))
	THEN
		DROP FUNCTION ruststream_internal.try_to_delete;
	END IF;

	IF to_regtype('ruststream_internal.session') IS NULL THEN
		CREATE TYPE ruststream_internal.session AS (
			settings text[], objects text[], channels text[], locks text[], has_triggers boolean);
		ALTER TYPE ruststream_internal.state ADD ATTRIBUTE session ruststream_internal.session,
			ADD ATTRIBUTE has_refusals boolean, ADD ATTRIBUTE claim_error ruststream_internal.error,
			ADD ATTRIBUTE unexplained_errors integer;
	END IF;

	IF NOT EXISTS (SELECT FROM pg_attribute AS a
		WHERE a.attrelid = 'ruststream_internal.delivery'::regclass AND a.attname = 'is_only_lease')
	THEN
		ALTER TYPE ruststream_internal.delivery ADD ATTRIBUTE is_only_lease boolean;
	END IF;

	CREATE UNLOGGED SEQUENCE IF NOT EXISTS ruststream_internal.next_long_search;
	CREATE UNLOGGED TABLE IF NOT EXISTS ruststream_internal.unsettled_claim (subscription text, row_id text);
	ALTER TABLE ruststream_internal.claim_record ADD COLUMN IF NOT EXISTS crashes integer NOT NULL DEFAULT 0;
END IF;
