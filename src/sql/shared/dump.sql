/*
 * Dumps and copies of a database: define the same objects without our rows, and start copied subscriptions.
 */

/*
 * The statements that definitions() returns.  This is a view, because the caller may not read the tables.
 *
 * A subscription belongs to the role that runs its statement.  So a role does not get the subscriptions of the roles
 * of which it is a member.  Each subscription has a single SELECT, so that no worker delivers before its pause.
 *
 * subscribe and schedule store a search path that the session has set, such as the empty one of a dump.  So their
 * SELECT first sets the original path, or the default if that is NULL, and finally restores the session's path.  If
 * the session had set none, it restores NULL, or a later subscribe in that transaction would store the default path.
 * ruststream_session.keeps_path tells the extension that this path does not come from a function's SET clause.
 *
 * subscribe refuses some stored subscriptions as new ones, so their statements name what it demands.  That is the
 * default of on_error for a FIFO queue, and shares_rows if the other subscription of a pair may be defined earlier.
 * Within one role's statements, those with shares_rows come last.
 */
CREATE OR REPLACE VIEW ruststream_internal.definition WITH (security_barrier) AS
WITH handler AS MATERIALIZED (SELECT * FROM ruststream_internal.own_handler),
follower AS MATERIALIZED (SELECT * FROM ruststream_internal.view_definition)
SELECT 0 AS subscription_id, 'SELECT ' || ruststream_internal.call('attach_queue', json_build_object(
	'queue', q.relation, 'id_column', q.id_column, 'group_column', q.group_column, 'fifo', q.fifo,
	'priority_column', q.priority_column, 'partition_key_column', q.partition_key_column,
	'retry_after_column', q.retry_after_column, 'attempt_column', q.attempt_column,
	'processed_at_column', q.processed_at_column, 'locked_until_column', q.locked_until_column,
	'headers_column', q.headers_column, 'payload_column', q.payload_column, 'lock_key', q.lock_key,
	'isolation', q.isolation, 'published_at_column', q.published_at_column,
	'delete_finished', q.processed_at_column IS NULL, 'outcome_column', q.outcome_column,
	'unique_key_column', q.unique_key_column, 'retention', q.retention,
	'cascade', nullif(coalesce(q.cascade, ruststream_internal.cascading_tables(q.relation) IS NOT NULL), false)))
	|| ';' AS statement, NULL AS missing,
	'{}'::integer[] AS upstream, false AS shares_rows
FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation
WHERE pg_has_role(c.relowner, 'USAGE')
	AND c.relnamespace NOT IN (to_regnamespace('ruststream'), to_regnamespace('ruststream_internal'))
UNION ALL
SELECT s.id, concat(
	'SELECT ', x.set_settings,
	CASE WHEN x.subscription_id IS NULL THEN
		format('pg_catalog.set_config(''search_path'', %L, true), ', s.search_path)
			|| 'pg_catalog.set_config(''ruststream_session.keeps_path'', ''on'', true), '
	END,
	CASE
		WHEN x.subscription_id IS NOT NULL THEN x.calls
		WHEN r.name IS NOT NULL THEN concat_ws(', ',
			ruststream_internal.call('schedule', json_build_object(
				'name', s.name, 'schedule', ruststream_internal.limit_steps(r.schedule, is_new => false),
				'handler', CASE WHEN s.command IS NULL THEN h.handler END,
				'command', s.command, 'time_zone', r.time_zone, 'catch_up', r.catch_up), a.of_schedule),
			CASE WHEN a.after_schedule IS NOT NULL THEN
				ruststream_internal.call('alter_subscription', json_build_object('name', s.name), a.after_schedule)
			END)
		ELSE ruststream_internal.call('subscribe',
			json_build_object('name', s.name, 'queue', s.queue, 'handler', h.handler), a.of_subscribe)
	END,
	CASE WHEN s.paused AND x.subscription_id IS NULL THEN format(', ruststream.pause(%L)', s.name) END,
	CASE WHEN x.subscription_id IS NULL THEN
		', pg_catalog.set_config(''ruststream_session.keeps_path'', NULL, true)'
		', pg_catalog.set_config(''search_path'', '
		'CASE WHEN source OPERATOR(pg_catalog.=) ''session'' THEN setting END, true) '
		'FROM pg_catalog.pg_settings WHERE name OPERATOR(pg_catalog.=) ''search_path'''
	END,
	x.restore_settings, ';'),
	CASE WHEN h.is_missing THEN format('the handler of subscription "%s"', s.name)
		WHEN x.lacks_view THEN format('the view of subscription "%s"', s.name) END,
	coalesce(x.upstream, '{}'), demanded.shares_rows
FROM ruststream_internal.subscription AS s
	JOIN handler AS h ON h.subscription_id = s.id
	LEFT JOIN ruststream_internal.queue AS q ON q.relation = s.queue
	CROSS JOIN LATERAL (
		SELECT coalesce(s.on_error, CASE WHEN q.fifo AND q.retry_after_column IS NULL THEN 'retry'
				WHEN q.fifo THEN 'retry_after' END),
			s.shares_rows IS TRUE OR EXISTS (
				SELECT FROM unnest(ruststream_internal.overlapping_tables(s.queue)) AS t (relation)
					JOIN ruststream_internal.queue AS p ON p.relation = t.relation
					JOIN ruststream_internal.subscription AS o ON o.queue = p.relation
				WHERE (o.owner <> s.owner OR o.id < s.id AND o.shares_rows IS NOT TRUE)
					AND ruststream_internal.share_rows(s, q.group_column, o, p.group_column))
		OFFSET 0) AS demanded (on_error, shares_rows)
	-- The options of each call.  after_schedule has those that only alter_subscription can have changed.
	CROSS JOIN LATERAL (
		SELECT json_object_agg(o.name, v.value ORDER BY o.number) FILTER (WHERE 'subscribe' = ANY (o.functions)),
			json_object_agg(o.name, v.value ORDER BY o.number) FILTER (WHERE 'schedule' = ANY (o.functions)),
			json_object_agg(o.name, v.value ORDER BY o.number) FILTER (WHERE 'schedule' <> ALL (o.functions)
				AND v.value #>> '{}' IS DISTINCT FROM
					CASE o.type WHEN 'interval' THEN initial::interval::text ELSE initial END)
		FROM jsonb_each(to_jsonb(s) || to_jsonb(demanded)
				|| jsonb_build_object('dead_letter', s.dead_letter_group)) AS v
			JOIN ruststream_internal.options() AS o ON o.name = v.key,
			coalesce(o.for_schedules, o.default_value) AS initial) AS a (of_subscribe, of_schedule, after_schedule)
	LEFT JOIN ruststream.schedule AS r ON s.kind = 'schedule' AND r.name = s.name AND r.schedule IS NOT NULL
	LEFT JOIN follower AS x ON x.subscription_id = s.id
OFFSET 0;

/*
 * definitions: return the statements that define the caller's queues, subscriptions and schedules, in the order in
 * which they must run.  All names are qualified.  Running them again changes nothing.  If a handler or a view does not
 * exist, warn and return its statement as a comment, because an error would stop the other statements.
 */
CREATE OR REPLACE FUNCTION ruststream.definitions()
RETURNS SETOF text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = postgres
AS $$
DECLARE
	d pg_catalog.record;
BEGIN
	-- Put a subscription after the targets that it reads, because derive cannot read an unpopulated materialized view.
	FOR d IN SELECT i.statement, i.missing
		FROM ruststream_internal.definition AS i
		ORDER BY i.shares_rows, (SELECT max(n) FROM unnest(i.upstream || i.subscription_id) AS n),
			cardinality(i.upstream), i.subscription_id, i.statement COLLATE "C"
	LOOP
		IF d.missing IS NOT NULL THEN
			RAISE WARNING '% does not exist', d.missing USING ERRCODE = 'undefined_function',
				DETAIL = 'Its statement is returned as a comment.', HINT = 'Create it again, or unsubscribe.';
			d.statement := '-- ' || regexp_replace(d.statement, E'[\r\n]', E'\n-- ', 'g');
		END IF;
		RETURN NEXT d.statement;
	END LOOP;
END $$;

/*
 * resume: start all copied subscriptions of whose owner the caller is a member.  A subscription that was paused in the
 * original database stays paused.  If resume(name) refuses a subscription, warn and start the others.  Only
 * resume(name) accepts a subscription that REASSIGN OWNED has paused.
 *
 * Skip a derived table from a dump, and warn.  The restore has found that table by name, so it may be an unrelated one,
 * whose rows a run would delete.  A template and pg_upgrade keep the OID of the table.  The plain edition also skips a
 * queue that looks unrelated, which the extension does not restore at all.
 */
CREATE OR REPLACE FUNCTION ruststream.resume()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_plain boolean := to_regclass('ruststream_internal.spare') IS NOT NULL;
	s pg_catalog.record;
	confirmation pg_catalog.text;
BEGIN
	IF is_plain THEN
		PERFORM ruststream_internal.restore_spares();
	END IF;
	-- A queue may have no subscription that starts below.
	PERFORM ruststream_internal.adopt_restored_queue(q.relation) FROM ruststream_internal.visible_queue AS q
		WHERE q.is_restored;
	FOR s IN SELECT v.name, v.address, v.paused, v.target, v.is_restored AND c.relkind <> 'm' AS needs_confirmation,
			v.id, v.queue
		FROM ruststream_internal.visible_subscription AS v LEFT JOIN pg_class AS c ON c.oid = v.target
		WHERE v.copied AND v.is_member AND NOT v.is_reassigned ORDER BY v.id
	LOOP
		confirmation := format('Check that it is the right table, then run SELECT ruststream.resume(%L)%s.',
			s.name, CASE WHEN s.paused THEN format(', ruststream.pause(%L)', s.name) END);
		IF s.needs_confirmation THEN
			RAISE WARNING 'derived table % was not resumed', s.target
				USING ERRCODE = 'object_not_in_prerequisite_state', HINT = confirmation,
					DETAIL = 'The restore has found the table only by its name, and a worker would replace its rows.';
			CONTINUE;
		ELSIF is_plain THEN
			IF ruststream_internal.has_doubtful_table(s.id) THEN
				RAISE WARNING 'subscription "%" was not resumed: table % may not be the dumped one', s.name, s.queue
					USING ERRCODE = 'object_not_in_prerequisite_state', HINT = confirmation,
						DETAIL = 'The queue had other names or columns at its last delivery.';
				CONTINUE;
			END IF;
		END IF;
		BEGIN
			PERFORM ruststream.resume(s.address);
			IF s.paused THEN
				PERFORM ruststream.pause(s.address);
			END IF;
		EXCEPTION
			WHEN OTHERS THEN
				RAISE WARNING 'subscription "%" was not resumed: %', s.name, SQLERRM
					USING ERRCODE = SQLSTATE, HINT = 'Fix the cause, then call ruststream.resume() again.';
		END;
	END LOOP;
END $$;
