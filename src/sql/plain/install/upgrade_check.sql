
/*
 * Refuse an existing installation that this file cannot upgrade.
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
			HINT = 'With pg_tle, call pgtle.install_update_path with this file, and pgtle.set_default_version. '
				'Then run ALTER EXTENSION ruststream UPDATE.';
	ELSIF EXISTS (SELECT FROM pg_extension AS e WHERE e.extname = 'ruststream')
		AND EXISTS (SELECT FROM pg_extension AS e WHERE e.extname = 'pg_tle')
	THEN
		-- A dump names no version, so its restore would load our new rows into the tables of the default version.
		IF installed < installing AND EXISTS (SELECT FROM pgtle.available_extensions() AS e
			WHERE e.name = 'ruststream' AND e.default_version = ruststream.version())
		THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('the default version of ruststream in pg_tle is still %s', ruststream.version()),
				DETAIL = 'A dump of this database would restore that version.',
				HINT = 'Run SELECT pgtle.set_default_version(''ruststream'', ''@VERSION@''), and update again.';
		END IF;
	END IF;
