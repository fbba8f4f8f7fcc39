
/*
 * Prepare an existing installation for the files that follow, which replace its routines and views.
 */
ELSE
	-- The later files create a lost view again, but the rows of a lost table are gone.
	IF to_regprocedure('ruststream.version()') IS NULL
		OR to_regprocedure('ruststream_internal.public_objects()') IS NULL
	THEN
		lost := 'functions';
	ELSIF to_regprocedure('ruststream_internal.relations()') IS NOT NULL THEN
		SELECT 'tables: ' || string_agg(r.key, ', ' ORDER BY r.key) INTO lost
		FROM jsonb_each_text(ruststream_internal.relations()) AS r
		WHERE r.value = 'r' AND to_regclass(r.key) IS NULL;
	ELSIF ruststream.version() <> '0.3' THEN -- the first builds of 0.3 had no relations()
		lost := 'functions';
	END IF;
	IF lost IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the plain SQL edition has lost %s', lost),
			DETAIL = 'A schema tool may have dropped them.',
			HINT = 'Run DROP SCHEMA ruststream, ruststream_internal CASCADE, which keeps your tasks. '
				'Then install again, and repeat your definitions and the handlers that use the types of ruststream.';
	END IF;

	installed := string_to_array(substring(ruststream.version() FROM E'\\d+(?:\\.\\d+)*'), '.');
	IF installed > installing THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('ruststream %s is installed, which is newer than this file''s version @VERSION@',
				ruststream.version()),
			HINT = 'Use the file of the installed version, or of a later one.';
	-- If pg_tle runs this file as an update, this function is a member of the extension.
	ELSIF EXISTS (SELECT FROM pg_extension AS e WHERE e.extname = 'ruststream') AND NOT EXISTS (
		SELECT FROM pg_depend AS d
		WHERE d.classid = 'pg_proc'::regclass AND d.objid = 'ruststream_internal.install'::regproc AND d.deptype = 'e')
	THEN
		RAISE duplicate_object USING
			MESSAGE = 'this database has the extension ruststream',
			HINT = 'Run ALTER EXTENSION ruststream UPDATE to upgrade it.';
	END IF;

	-- This skips the table "backdated".  A step that changes that table makes the application's writes wait.
	PERFORM ruststream_internal.lock_for_update();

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
		ALTER TYPE ruststream_internal.state ADD ATTRIBUTE session ruststream_internal.session;
		-- These functions have got another argument.
		FOR command IN SELECT 'DROP FUNCTION ' || p.oid::regprocedure FROM pg_proc AS p
			WHERE p.pronamespace = internal AND p.proname ~ '^handle_[0-9]+$'
		LOOP
			EXECUTE command;
		END LOOP;
	END IF;

	CREATE UNLOGGED TABLE IF NOT EXISTS ruststream_internal.unsettled_claim (subscription text, row_id text);
	ALTER TABLE ruststream_internal.claim_record ADD COLUMN IF NOT EXISTS crashes integer NOT NULL DEFAULT 0;
END IF;
