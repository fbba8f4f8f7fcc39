/*
 * Restore the settings that shared/settings.sql has saved, and clean a session after a task.
 *
 * Twin: src/backend/api/claim/reset.c
 */

-- Raise synchronous_commit to at least this level, for the current transaction.
CREATE OR REPLACE FUNCTION ruststream_internal.raise_commit_level(level text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	levels pg_catalog.text[] := '{off,local,remote_write,on,remote_apply}';
BEGIN
	IF array_position(levels, level) > array_position(levels, current_setting('synchronous_commit')) THEN
		PERFORM set_config('synchronous_commit', level, true);
	END IF;
END $$;

/*
 * Reset all settings, and then set those of a result of save_settings(), to which the caller may append pairs.  A
 * stronger synchronous_commit stays until the commit.  Return the search path.
 *
 * That search path outlasts the SET clauses of the calling functions, so they must set their own again.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.restore_settings(saved text[])
RETURNS text
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	commit_level pg_catalog.text := current_setting('synchronous_commit');
	setting pg_catalog.text[];
	default_path pg_catalog.text;
	ignored pg_catalog.text; -- an assignment costs less than PERFORM
BEGIN
	RESET ALL;
	default_path := pg_catalog.current_setting('search_path');
	ignored := pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	FOREACH setting SLICE 1 IN ARRAY saved[2:] LOOP
		IF setting[2] <> coalesce(current_setting(setting[1], true), '') THEN
			ignored := set_config(setting[1], setting[2], false);
		END IF;
	END LOOP;
	IF commit_level <> current_setting('synchronous_commit') THEN
		PERFORM ruststream_internal.raise_commit_level(commit_level);
	END IF;
	-- NULL resets the path.  The default must not look as if the session had set it, because subscribe would then store
	-- it, and it would no longer follow the configuration file.
	RETURN set_config('search_path', nullif(saved[1][2], default_path), false);
END $$;

/*
 * Set a parameter ruststream_session.* in which the session remembers a subscription between transactions.  List its
 * name in ruststream_session.kept, so that it survives the reset after a task.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.keep(setting text, value text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kept pg_catalog.text;
BEGIN
	IF concat(current_setting(setting, true)) = '' THEN
		kept := concat(current_setting('ruststream_session.kept', true));
		IF strpos(kept || ' ', concat(' ', split_part(setting, '.', 2), ' ')) = 0 THEN
			kept := set_config('ruststream_session.kept', concat(kept, ' ', split_part(setting, '.', 2)), false);
		END IF;
	END IF;
	value := set_config(setting, value, false);
END $$;

-- Return the settings of keep(), and their list, as pairs.
CREATE OR REPLACE FUNCTION ruststream_internal.listed_settings()
RETURNS text[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ARRAY(SELECT ARRAY[n.name, current_setting(n.name, true)] FROM (SELECT 'ruststream_session.'
		|| unnest(string_to_array('kept' || current_setting('ruststream_session.kept'), ' '))) AS n (name));
END $$;

/*
 * Return the settings in which the plain edition remembers subscriptions between transactions, as pairs for
 * restore_settings().  Without them, the session would check each subscription again, and lose its cursors.
 *
 * Each pair makes each task more expensive, so all subscriptions share the two settings that an ack needs.  This
 * function is inlined.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.remembered_settings()
RETURNS text[]
LANGUAGE sql STABLE
RETURN CASE WHEN current_setting('ruststream_session.kept', true) <> '' THEN ruststream_internal.listed_settings() END
	|| ARRAY[
		['ruststream_session.fingerprints', current_setting('ruststream_session.fingerprints', true)],
		['ruststream_session.watched', current_setting('ruststream_session.watched', true)]];

/*
 * Remove all state that a worker's task has left in a session, and restore a result of save_settings().  DISCARD ALL
 * would not do: it needs a message of its own, which a pooler may pass to another session, and it also removes the
 * statements that the driver has prepared.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reset_session(saved text[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name pg_catalog.text;
	ignored pg_catalog.text; -- an assignment costs less than PERFORM
BEGIN
	FOREACH name IN ARRAY ARRAY(SELECT p.name FROM pg_prepared_statement() AS p WHERE p.from_sql) LOOP
		EXECUTE format('DEALLOCATE %I', name);
	END LOOP;
	-- PL/pgSQL has a CLOSE of its own.
	EXECUTE 'CLOSE ALL';
	UNLISTEN *;
	DISCARD SEQUENCES;
	DISCARD TEMP;
	ignored := pg_advisory_unlock_all();
	-- Between the tasks of a group (shared/group.sql), keeping these would cost more than finding them again once.
	ignored := ruststream_internal.restore_settings(CASE WHEN current_setting('ruststream_session.group', true) <> ''
		THEN saved ELSE saved || ruststream_internal.remembered_settings() END);
END $$;
