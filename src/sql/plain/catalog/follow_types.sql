/*
 * Let all sessions compile a PL/pgSQL function again if a migration has changed the type of one of its variables.
 * shared/declarations.sql says why.
 *
 * Nothing tells this edition of a migration.  So it remembers the types of each function, compares them with the
 * catalog before a delivery, and alters a function whose types have changed.  Memos with the id 0 have that state:
 *
 *	declarations	the result of inspect_types()
 *	types			its summary, which is all that a time slice with tasks usually reads
 *	types_version	the summary's version alone, so that the cost of a fingerprint does not grow with the summary
 *	outdated		the entries of the functions that we could not alter
 *
 * A memo commits together with the ALTER that it calls for.  So no lock is needed: if an outdated memo wins a race, the
 * next check only repeats the work.
 *
 * Twin: src/sql/extension/follow_types.sql
 */

-- Return the tables whose triggers call these functions, without temporary tables and the copies on partitions.
CREATE OR REPLACE FUNCTION ruststream_internal.triggering_tables(functions oid[])
RETURNS TABLE (id oid, function oid)
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
	-- Each OFFSET 0 keeps a lookup in an index.
	RETURN QUERY
	SELECT g.tgrelid, d.refobjid
	FROM pg_depend AS d,
		LATERAL (SELECT t.tgrelid FROM pg_trigger AS t WHERE t.oid = d.objid AND t.tgparentid = 0 OFFSET 0) AS g,
		LATERAL (SELECT FROM pg_class AS c WHERE c.oid = g.tgrelid AND c.relpersistence <> 't' OFFSET 0) AS permanent
	WHERE d.refclassid = 'pg_proc'::regclass AND d.refobjid = ANY (functions) AND d.classid = 'pg_trigger'::regclass;
END $$;

/*
 * Describe the types that these declarations of a function have now.
 *
 *	types		those that a session resolves when it compiles the function
 *	fields		those of the fields of rows, which only its plans contain
 *	relations	the relations whose columns have these types
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resolve_declarations(function oid, declarations jsonb,
	OUT types text, OUT fields text, OUT relations oid[])
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
	IF declarations IS NULL THEN
		RETURN;
	END IF;
	-- Each OFFSET 0 keeps a lookup in an index, because the planner expects many more declarations.
	WITH declared AS (
		SELECT d.* FROM jsonb_to_recordset(declarations) AS d (qualifier name, type_name name, column_name name)),
	used (relation, is_compiled, description) AS (
		SELECT nullif(t.typrelid, 0), d.column_name IS NOT NULL OR t.typrelid = 0,
			concat(d.type_name, (a.attname, coalesce(a.atttypid, t.oid), a.atttypmod, a.attcollation))
		FROM declared AS d,
			LATERAL (SELECT o.oid, o.typrelid FROM pg_type AS o
				WHERE o.oid = ANY (ruststream_internal.declared_types(function, d.qualifier, d.type_name))
				OFFSET 0) AS t
			LEFT JOIN LATERAL (SELECT c.* FROM pg_attribute AS c WHERE c.attrelid = t.typrelid AND c.attnum > 0
				AND c.attname = coalesce(d.column_name, c.attname) OFFSET 0) AS a ON true
		UNION ALL
		-- Skip times, because many applications have a trigger that sets one in each of their tables.
		SELECT a.attrelid, false, concat((a.attrelid, a.attname, a.atttypid, a.atttypmod, a.attcollation))
		FROM declared AS d, ruststream_internal.triggering_tables(ARRAY[function]) AS t,
			LATERAL (SELECT c.* FROM pg_attribute AS c
				WHERE c.attrelid = t.id AND c.attname = d.type_name OFFSET 0) AS a
		WHERE d.qualifier = 'new' AND a.atttypid <> 'timestamptz'::regtype)
	SELECT hashtextextended(string_agg(DISTINCT u.description COLLATE "C", '') FILTER (WHERE u.is_compiled), 0),
		hashtextextended(string_agg(DISTINCT u.description COLLATE "C", '') FILTER (WHERE NOT u.is_compiled), 0),
		array_agg(DISTINCT u.relation) FILTER (WHERE u.relation IS NOT NULL)
	INTO types, fields, relations FROM used AS u;
END $$;

/*
 * Return an object with an entry for each function: its version, its declarations, and the result of
 * resolve_declarations().  Search only the texts whose version is not in "known", which is an earlier result.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.inspect_types(known jsonb)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN (SELECT jsonb_strip_nulls(jsonb_object_agg(f.id,
			to_jsonb(r) || jsonb_build_object('version', f.version, 'declarations', n.declarations)))
		FROM ruststream_internal.compiled_functions() AS f,
			LATERAL (SELECT known -> f.id::text) AS k (old),
			LATERAL (SELECT CASE WHEN k.old ->> 'version' = f.version THEN k.old -> 'declarations' ELSE (
				-- Most names are no types.  But a type is missing for a moment while a migration replaces it.
				SELECT jsonb_agg(d ORDER BY d) FROM ruststream_internal.declarations(f.source) AS d
				WHERE d.column_name IS NOT NULL OR d.qualifier = 'new'
					OR ruststream_internal.declared_types(f.id, d.qualifier, d.type_name) <> '{}'
					OR k.old -> 'declarations' @> jsonb_build_array(jsonb_strip_nulls(to_jsonb(d)))) END
				OFFSET 0) AS n (declarations),
			ruststream_internal.resolve_declarations(f.id, n.declarations) AS r);
END $$;

/*
 * Return a number that changes if the result of inspect_types() may change, and that is much cheaper.  It covers the
 * functions, the triggers, and the names and relations of a summary.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.hash_declared(summary jsonb)
RETURNS numeric
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
	RETURN (SELECT coalesce(sum(h.hash), 0) FROM (
		SELECT hashtextextended(f.version, f.id::bigint) FROM ruststream_internal.compiled_functions() AS f
		UNION ALL
		SELECT hashnameextended(t.typname, hashtextextended(t.typnamespace::regnamespace::text, t.oid::bigint))
		FROM pg_type AS t WHERE t.typname = ANY (ARRAY(SELECT jsonb_array_elements_text(summary -> 'names')::name))
			AND NOT pg_is_other_temp_schema(t.typnamespace) AND t.typnamespace <> pg_my_temp_schema()
		UNION ALL
		SELECT hashtidextended(a.ctid, a.xmin::text::bigint) FROM pg_attribute AS a
		WHERE a.attrelid = ANY (ARRAY(SELECT jsonb_array_elements_text(summary -> 'relations')::oid)) AND a.attnum > 0
		UNION ALL
		SELECT hashoidextended(t.id, t.function::bigint) FROM ruststream_internal.triggering_tables(
			ARRAY(SELECT jsonb_array_elements_text(summary -> 'triggers')::oid)) AS t) AS h (hash));
END $$;

/*
 * Return the result of inspect_types(), and its summary.  This function is STABLE, so that both have one snapshot.
 *
 *	version		changes with any of the types.  It is a part of each fingerprint, so that sessions discard their plans
 *	names		those of the types
 *	relations	those that watch_N() must name
 *	triggers	the functions that assign a field of NEW
 *	hash		the result of hash_declared()
 */
CREATE OR REPLACE FUNCTION ruststream_internal.summarize_types(known jsonb, OUT functions jsonb, OUT summary jsonb)
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	functions := ruststream_internal.inspect_types(known);
	SELECT jsonb_strip_nulls(jsonb_build_object(
		'version', hashtextextended(string_agg((f.value - 'version')::text, '' ORDER BY f.key) COLLATE "C", 0),
		'names', (SELECT jsonb_agg(DISTINCT n) FROM jsonb_path_query(functions, '$.*.declarations.type_name') AS n),
		'relations', (SELECT jsonb_agg(DISTINCT r) FROM jsonb_path_query(functions, '$.*.relations[*]') AS r),
		'triggers', jsonb_agg(f.key) FILTER (WHERE f.value -> 'declarations' @> '[{"qualifier": "new"}]')))
	INTO summary FROM jsonb_each(functions) AS f WHERE f.value ? 'declarations';
	summary := summary || jsonb_build_object('hash', ruststream_internal.hash_declared(summary));
END $$;

-- Return the condition by which a change of those relations invalidates the plan of watch_N(), or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.names_declared_relations()
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT 'ARRAY[' || string_agg(format('%L::pg_catalog.regclass', r), ', ') || '] IS NULL'
		FROM jsonb_array_elements_text(ruststream_internal.recall(0, 'types')::jsonb -> 'relations') AS r);
END $$;

-- Return true if the memos still describe the catalog.
CREATE OR REPLACE FUNCTION ruststream_internal.types_are_current()
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	summary pg_catalog.jsonb := ruststream_internal.recall(0, 'types');
BEGIN
	RETURN coalesce((summary -> 'hash')::numeric, 0) = ruststream_internal.hash_declared(summary);
END $$;

-- Give a function a new version without changing it.  Return false if the caller may not do that.
CREATE OR REPLACE FUNCTION ruststream_internal.renew_function(function regprocedure, waits boolean)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	timeout pg_catalog.text := current_setting('lock_timeout');
BEGIN
	PERFORM set_config('lock_timeout', CASE WHEN waits THEN timeout ELSE '100 ms' END, true);
	-- No function sets this option of PostgreSQL's developers.
	EXECUTE format('ALTER ROUTINE %s RESET trace_notify', function);
	PERFORM set_config('lock_timeout', timeout, true);
	RETURN true;
EXCEPTION
	WHEN internal_error OR undefined_function OR syntax_error THEN
		RETURN true; -- another transaction has just updated it, or dropped it and left a number as its name
	WHEN insufficient_privilege OR raise_exception THEN
		RETURN false; -- an event trigger can refuse DDL, too
END $$;

/*
 * Alter the functions whose types have changed, and store the memos.  Error: 55P03 if an open transaction has
 * replaced such a function, and "waits" is false.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_types(waits boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	known pg_catalog.jsonb := ruststream_internal.recall(0, 'declarations');
	-- Read the types before the ALTER, so that the next check notices a migration that commits in between.
	now pg_catalog.record := ruststream_internal.summarize_types(known);
	functions pg_catalog.jsonb := now.functions;
	old_outdated pg_catalog.jsonb := coalesce(ruststream_internal.recall(0, 'outdated'), '{}');
	outdated pg_catalog.jsonb := (SELECT coalesce(jsonb_object_agg(o.key, o.value), '{}')
		FROM jsonb_each(old_outdated) AS o WHERE o.value -> 'version' = functions -> o.key -> 'version');
	changed pg_catalog.record;
BEGIN
	FOR changed IN SELECT k.key, v.is_same FROM jsonb_each(known) AS k,
			LATERAL (SELECT k.value -> 'version' = functions -> k.key -> 'version') AS v (is_same)
		WHERE functions ? k.key AND k.value ->> 'types' IS DISTINCT FROM CASE
			WHEN v.is_same THEN functions -> k.key ->> 'types'
			-- A session may have compiled the new version before the migration.
			ELSE (ruststream_internal.resolve_declarations(k.key::oid, k.value -> 'declarations')).types END
		ORDER BY k.key::oid
	LOOP
		IF NOT ruststream_internal.renew_function(changed.key::oid, waits) AND changed.is_same THEN
			outdated := outdated || jsonb_build_object(changed.key, functions -> changed.key);
		END IF;
	END LOOP;
	IF functions IS DISTINCT FROM known THEN
		PERFORM ruststream_internal.remember(0, 'declarations', functions::text);
	END IF;
	IF outdated <> old_outdated THEN
		PERFORM ruststream_internal.remember(0, 'outdated', nullif(outdated, '{}')::text);
	END IF;
	IF now.summary IS DISTINCT FROM ruststream_internal.recall(0, 'types')::jsonb THEN
		PERFORM ruststream_internal.remember(0, 'types', now.summary::text),
			ruststream_internal.remember(0, 'types_version', now.summary ->> 'version');
	END IF;
END $$;

/*
 * Refuse a session that may have compiled a function before its types changed, if we could not alter that function.
 * If "is_replaceable", end the session instead, so that its worker connects again, even through a pooler.
 *
 * At its first delivery, a session defines a setting for each such function that it will compile with the present
 * types.  Only the existence of a setting survives DISCARD ALL, so its name has the information.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_outdated_session(is_replaceable boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_new boolean := current_setting('ruststream_session.has_compiled', true) IS NULL;
	outdated pg_catalog.record;
BEGIN
	FOR outdated IN SELECT o.key::oid::regprocedure AS function,
			'ruststream_session.compiled_' || to_hex(hashtextextended(concat(o.key, ' ', o.value), 0)) AS setting
		FROM jsonb_each_text(ruststream_internal.recall(0, 'outdated')::jsonb) AS o
	LOOP
		IF is_new THEN
			PERFORM set_config(outdated.setting, '', false);
		ELSIF current_setting(outdated.setting, true) IS NULL THEN
			IF is_replaceable THEN
				RAISE WARNING 'this session ends, because the types of function % have changed', outdated.function;
				SET LOCAL ROLE NONE; -- only the login role may end its session
				PERFORM pg_terminate_backend(pg_backend_pid());
			END IF;
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('this session may have outdated types for function %s', outdated.function),
				DETAIL = 'A migration has changed the type of a variable, and this role may not alter the function.',
				HINT = 'Connect again, or repeat CREATE OR REPLACE FUNCTION as the function''s owner.';
		END IF;
	END LOOP;
	IF is_new THEN
		PERFORM set_config('ruststream_session.has_compiled', '', false);
	END IF;
END $$;
