/*
 * The triggers that report past due times, without which the floor would hide tasks.  This is rule 3 of floor.sql.
 *
 * Their conditions compare the due time with the clock, so an ordinary task never calls the function.  Such a condition
 * keeps ALTER COLUMN from changing the types of its columns.  That is the price for not running a function at each ack.
 */

-- Return how far a due time may lie in the past without a report.
CREATE OR REPLACE FUNCTION ruststream_internal.floor_margin()
RETURNS interval
LANGUAGE sql IMMUTABLE
AS $$
SELECT interval '500 ms';
$$;

-- Return for how long after its survey a memo is used.
CREATE OR REPLACE FUNCTION ruststream_internal.floor_lifetime()
RETURNS interval
LANGUAGE sql IMMUTABLE
AS $$
SELECT interval '10 min';
$$;

/*
 * Delete the reports of a queue that no memo needs, because its survey has seen their writers.  A later survey sees
 * them too.  An expired memo counts for a second lifetime, because its successor may not have committed yet.
 *
 * This waits for no row lock.  Errors: 40001 above read committed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_backdated(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	WITH memo AS MATERIALIZED (
		SELECT ruststream_internal.recall(s.id, 'floor')::ruststream_internal.floor AS survey
		FROM ruststream_internal.subscription AS s WHERE s.queue = $1)
	DELETE FROM ruststream_internal.backdated AS d WHERE d.ctid = ANY (ARRAY(
		SELECT b.ctid FROM ruststream_internal.backdated AS b
		WHERE b.queue = $1 AND b.writer IS DISTINCT FROM pg_current_xact_id_if_assigned() AND NOT EXISTS (
			SELECT FROM memo AS m
			WHERE (m.survey).surveyed_at > now() - 2 * ruststream_internal.floor_lifetime()
				AND (b.writer >= (m.survey).next_writer OR b.writer = ANY ((m.survey).writers))
				AND b.writer < pg_snapshot_xmax(pg_current_snapshot())) -- or else it comes from another server
		FOR UPDATE SKIP LOCKED));
END $$;

/*
 * Report the due time of a row.  The argument is the name of that column.
 *
 * A row needs no report if the transaction's last report covers its time.  After exact_reports, each report also covers
 * a margin, which begins at one second and doubles, so a batch needs few reports.  After max_reports or max_rows, one
 * more report stands for all times, because reading each row's time would slow down a bulk load.
 *
 * This runs as the owner, because a writer has no privileges on our tables.  A false report can only widen a search.
 * At serializable it reads no table, because that could make the writer's commit fail.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.report_backdated()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET DateStyle = 'ISO'
SET TimeZone = 'UTC'
AS $$
DECLARE
	exact_reports CONSTANT integer := 20;
	max_reports CONSTANT integer := 40;
	max_rows CONSTANT integer := 1000;
	queue pg_catalog.regclass := coalesce(pg_partition_root(TG_RELID), TG_RELID);
	setting pg_catalog.text := 'ruststream_session.backdated_' || queue::oid;
	state pg_catalog.text[]; -- the next three variables, which the setting keeps for the transaction
	rows_seen integer;
	reports integer;
	last_report pg_catalog.tstzrange;
	times pg_catalog.tstzrange;
	due_text pg_catalog.text;
	due pg_catalog.timestamptz;
	margin interval;
BEGIN
	-- A temporary table is never a queue, but even a monitoring role can give one this trigger.
	IF starts_with(TG_TABLE_SCHEMA, 'pg_temp_') THEN
		RETURN NULL;
	END IF;
	IF current_setting(setting, true) = 'all' THEN
		RETURN NULL;
	END IF;
	state := coalesce(nullif(current_setting(setting, true), ''), '{0,0,empty}');
	rows_seen := state[1]::integer + 1;
	reports := state[2];
	last_report := state[3];
	IF reports < max_reports AND rows_seen <= max_rows THEN
		BEGIN
			-- The name may have passed to a column of a user's type, whose cast must not run as the owner.
			EXECUTE format('SELECT concat(%I) FROM (SELECT ($1).*) AS q', TG_ARGV[0]) INTO due_text USING NEW;
			due := due_text;
			margin := make_interval(secs => floor(2 ^ (reports - exact_reports)));
			times := tstzrange(due - margin, due + margin, '[]');
		EXCEPTION
			WHEN undefined_column OR data_exception THEN
				NULL; -- The column was renamed, or the margin reaches beyond the earliest timestamp.
		END;
	END IF;
	-- A rollback to a savepoint undoes the setting together with the report.
	IF due <@ last_report THEN
		PERFORM set_config(setting, ARRAY[rows_seen::text, reports::text, last_report::text]::text, true);
		RETURN NULL;
	ELSIF times IS NULL THEN
		times := '[-infinity,infinity]';
		PERFORM set_config(setting, 'all', true);
	ELSE
		PERFORM set_config(setting, ARRAY[rows_seen::text, (reports + 1)::text, times::text]::text, true);
	END IF;
	INSERT INTO ruststream_internal.backdated (queue, writer, times) VALUES (queue, pg_current_xact_id(), times);
	-- Surveys clean up too, but the queue may have no worker.
	IF reports = 0 AND current_setting('transaction_isolation') <> 'serializable'
		AND ruststream_internal.sweep_is_due('ruststream_internal.backdated')
	THEN
		BEGIN
			-- An upgrade waits for these tables while a handler runs.
			LOCK ruststream_internal.subscription, ruststream_internal.memo IN ACCESS SHARE MODE NOWAIT;
			PERFORM ruststream_internal.forget_backdated(queue);
		EXCEPTION
			WHEN lock_not_available OR serialization_failure THEN
				NULL;
		END;
	END IF;
	RETURN NULL;
END $$;

/*
 * Return true if a queue can use a floor, and so should have the triggers.  With a constant default, they would report
 * each task.  They name a queue by the root of its partitions.  Citus cannot distribute a table that has triggers.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.wants_floor(queue ruststream_internal.queue)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN num_nulls(queue.priority_column, queue.retry_after_column) = 0 AND NOT queue.fifo
		AND queue.relation <> 'ruststream.schedule'::regclass
		AND to_regclass('pg_catalog.pg_dist_partition') IS NULL
		AND EXISTS (SELECT FROM pg_class AS c
			WHERE c.oid = queue.relation AND NOT c.relispartition AND NOT c.relrowsecurity)
		AND NOT ruststream_internal.has_constant_default(queue.relation, queue.retry_after_column);
END $$;

-- Return the columns that decide whether a row is open for a subscription, and where it stands in the order of claims.
CREATE OR REPLACE FUNCTION ruststream_internal.place_columns(queue ruststream_internal.queue)
RETURNS name[]
LANGUAGE sql IMMUTABLE
AS $$
SELECT pg_catalog.array_remove(
	ARRAY[queue.group_column, queue.priority_column, queue.retry_after_column, queue.processed_at_column], NULL);
$$;

/*
 * Return a text that changes if a queue's triggers may have missed a row: if one was disabled for a moment, or if a
 * partition was attached.  Return NULL if one is missing, disabled, or made for other columns.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.trigger_versions(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	tables pg_catalog.oid[] := ruststream_internal.tree(queue.relation);
	place pg_catalog.name[] := ARRAY(SELECT unnest(ruststream_internal.place_columns(queue)) ORDER BY 1);
	argument pg_catalog.bytea := convert_to(queue.retry_after_column, getdatabaseencoding()) || decode('00', 'hex');
BEGIN
	RETURN (
		SELECT string_agg(t.xmin::text, ' ' ORDER BY t.oid) FROM pg_trigger AS t
		WHERE t.tgrelid = ANY (tables) AND t.tgfoid = 'ruststream_internal.report_backdated()'::regprocedure
			AND t.tgenabled = 'A' AND t.tgargs = argument
			AND (t.tgname = 'ruststream_inserted' OR t.tgparentid <> 0 OR place = ARRAY(
				SELECT DISTINCT a.attname
				FROM pg_depend AS d JOIN pg_attribute AS a ON a.attrelid = d.refobjid AND a.attnum = d.refobjsubid
				WHERE d.classid = 'pg_trigger'::regclass AND d.objid = t.oid ORDER BY 1))
		HAVING count(*) = 2 * cardinality(tables));
END $$;

-- Drop a table's triggers.  Without any, take no lock.  Errors: those of lock_in_tries().
CREATE OR REPLACE FUNCTION ruststream_internal.drop_triggers(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name pg_catalog.name;
BEGIN
	FOR name IN SELECT t.tgname FROM pg_trigger AS t
		WHERE t.tgrelid = queue AND t.tgparentid = 0
			AND t.tgfoid = 'ruststream_internal.report_backdated()'::regprocedure
	LOOP
		PERFORM ruststream_internal.lock_in_tries(queue, excludes_readers => true);
		BEGIN
			EXECUTE format('DROP TRIGGER IF EXISTS %I ON %s', name, queue);
		EXCEPTION
			WHEN insufficient_privilege THEN
				RAISE WARNING USING
					MESSAGE = format('could not drop trigger %I of table %s: %s', name, queue, SQLERRM),
					HINT = 'Let the table''s owner drop it.';
		END;
	END LOOP;
END $$;

/*
 * Give a queue the triggers if it can use a floor, and otherwise drop them.  If nothing changes, take no lock.
 * Errors: those of lock_in_tries().
 */
CREATE OR REPLACE FUNCTION ruststream_internal.adjust_triggers(queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = postgres
AS $$
DECLARE
	template CONSTANT pg_catalog.text := 'CREATE OR REPLACE TRIGGER %1$I AFTER %2$s ON %3$s FOR EACH ROW WHEN (%4$s)
			EXECUTE FUNCTION ruststream_internal.report_backdated(%5$L);
		ALTER TABLE %3$s ENABLE ALWAYS TRIGGER %1$I';
	is_past pg_catalog.text;
	has_moved pg_catalog.text;
BEGIN
	IF NOT ruststream_internal.wants_floor(queue) THEN
		PERFORM ruststream_internal.drop_triggers(queue.relation);
		RETURN;
	ELSIF ruststream_internal.trigger_versions(queue) IS NOT NULL THEN
		RETURN;
	END IF;
	is_past := concat('NEW.' || quote_ident(queue.processed_at_column) || ' IS NULL AND ', format(
		'NEW.%I < clock_timestamp() - %L::interval', queue.retry_after_column, ruststream_internal.floor_margin()));
	-- UPDATE OF would miss a column that a BEFORE trigger changes.
	has_moved := (SELECT string_agg(format('OLD.%1$I IS DISTINCT FROM NEW.%1$I', c.name), ' OR ')
		FROM unnest(ruststream_internal.place_columns(queue)) AS c (name));
	PERFORM ruststream_internal.lock_in_tries(queue.relation);
	BEGIN
		EXECUTE format(template, 'ruststream_inserted', 'INSERT', queue.relation, is_past, queue.retry_after_column);
		EXECUTE format(template, 'ruststream_moved', 'UPDATE', queue.relation,
			format('%s AND (%s)', is_past, has_moved), queue.retry_after_column);
	EXCEPTION
		WHEN insufficient_privilege THEN
			RAISE WARNING USING
				MESSAGE = format('could not create the triggers of queue %s: %s', queue.relation, SQLERRM),
				DETAIL = 'The queue works without them, but an old snapshot slows it down.',
				HINT = 'Grant the privilege TRIGGER on the table and its partitions, and repeat this call.';
	END;
END $$;
