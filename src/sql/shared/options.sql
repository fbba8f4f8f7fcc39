/*
 * Apply and check the options of a subscription.
 */

/*
 * Return the options of src/options.txt, which explains the columns.  The build inserts the rows.  An option is stored
 * in the column of ruststream_internal.subscription that has its name, except dead_letter (dead_letter_group).
 *
 * This is not a view, because an upgrade of the plain edition locks the views while it waits for running calls.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.options()
RETURNS TABLE (
	number bigint, name text, type text, default_value text, allowed text[], functions text[], for_schedules text)
LANGUAGE plpgsql IMMUTABLE ROWS 20
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY SELECT row_number() OVER (), o.name, o.type, o.default_value, o.allowed::text[], o.functions::text[],
		o.for_schedules
	FROM (VALUES
	-- @OPTIONS@
	) AS o (name, type, default_value, allowed, functions, for_schedules);
END $$;

/*
 * Return a subscription with the given options, where null means "not given".  Other options get their defaults if
 * "reset" names them, or if they have no value yet.
 *
 * Any role can choose "given", so only declared options are read from it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.with_options(
	s ruststream_internal.subscription, given jsonb, reset text[])
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	stored pg_catalog.jsonb := to_jsonb(s);
	word pg_catalog.text;
BEGIN
	FOREACH word IN ARRAY coalesce(reset, '{}') LOOP
		IF NOT EXISTS (SELECT FROM ruststream_internal.options() AS o
			WHERE o.name = word AND 'subscribe' = ANY (o.functions))
		THEN
			RAISE invalid_parameter_value USING
				MESSAGE = format('a subscription has no setting "%s"', coalesce(word, 'NULL')),
				HINT = 'In "reset", list only optional arguments of ruststream.subscribe.';
		END IF;
	END LOOP;
	PERFORM ruststream_internal.check_size('group', given ->> 'group_name');
	PERFORM ruststream_internal.check_size('group', given ->> 'dead_letter');
	IF given ->> 'dead_letter' IS NOT NULL OR 'dead_letter' = ANY (reset) THEN
		s.dead_letter_group := given ->> 'dead_letter';
	END IF;
	RETURN jsonb_populate_record(s, (
		SELECT jsonb_object_agg(o.name,
			coalesce(given ->> o.name, CASE s.kind WHEN 'schedule' THEN o.for_schedules END, o.default_value))
		FROM ruststream_internal.options() AS o
		WHERE given ->> o.name IS NOT NULL OR o.name = ANY (reset) OR stored ->> o.name IS NULL));
END $$;

/*
 * Raise 22023 if an option has a value that is not allowed or conflicts with another option, or 0A000 if it would have
 * no effect without a handler.  Each edition checks itself whether the options fit the queue, which can change later.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_options(s ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	stored pg_catalog.jsonb := to_jsonb(s);
	is_claimed boolean := s.kind = 'queue' AND s.handler = '';
	o pg_catalog.record;
	span interval;
	longest interval;
BEGIN
	FOR o IN SELECT d.name, d.type, d.allowed, stored ->> d.name AS value FROM ruststream_internal.options() AS d LOOP
		IF o.type = 'integer' THEN
			IF o.value::integer NOT BETWEEN o.allowed[1]::integer AND o.allowed[2]::integer THEN
				RAISE invalid_parameter_value USING MESSAGE = format('%s cannot be %s', o.name, o.value),
					HINT = format('Use a number from %s to %s.', VARIADIC o.allowed);
			END IF;
		ELSIF o.type = 'interval' THEN
			span := o.value;
			longest := o.allowed[2];
			-- Huge months, days and hours could cancel each other, and then overflow in the views of other roles.
			IF span NOT BETWEEN o.allowed[1]::interval AND longest
				OR date_trunc('month', span) NOT BETWEEN -longest AND longest
				OR date_trunc('day', span) NOT BETWEEN -longest AND longest
			THEN
				RAISE invalid_parameter_value USING MESSAGE = format('%s is out of range', o.name),
					HINT = format('Use an interval from %s to %s.', VARIADIC o.allowed);
			END IF;
		ELSIF o.value <> ALL (o.allowed) THEN
			RAISE invalid_parameter_value USING MESSAGE = format('%s cannot be "%s"', o.name, o.value),
				HINT = format('Use "%s" or "%s".',
					array_to_string(trim_array(o.allowed, 1), '", "'), o.allowed[cardinality(o.allowed)]);
		END IF;
	END LOOP;

	IF s.kind <> 'queue' AND s.shares_rows THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'only a subscription to a queue has shares_rows', HINT = 'Leave out shares_rows.';
	ELSIF s.kind <> 'queue' AND s.rate_limit_per_key IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'only a subscription to a queue has rate_limit_per_key', HINT = 'Leave out rate_limit_per_key.';
	ELSIF s.rate_limit_per_key IS NOT NULL AND NOT s.fair THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'rate_limit_per_key needs fair',
			DETAIL = 'Only the round robin can pass the tasks of a throttled key without reading them.',
			HINT = 'Set fair to true, or leave out rate_limit_per_key.';
	ELSIF is_claimed AND s.timeout IS NOT NULL THEN
		RAISE feature_not_supported USING
			MESSAGE = 'timeout needs a handler',
			DETAIL = 'The server cannot cancel a handler that runs outside it.',
			HINT = 'Leave out timeout, and set it in the worker, as with ruststream work --timeout.';
	ELSIF is_claimed AND s.batch_size IS NOT NULL THEN
		RAISE feature_not_supported USING
			MESSAGE = 'batch_size needs a handler',
			DETAIL = 'A worker outside the server chooses how many rows it claims.',
			HINT = 'Leave out batch_size, and pass max_rows to ruststream.claim, or --batch-size to ruststream work.';
	ELSIF is_claimed AND s.deliveries_per_commit > 1 THEN
		RAISE feature_not_supported USING
			MESSAGE = 'deliveries_per_commit needs a handler',
			DETAIL = 'A worker outside the server chooses when it commits.',
			HINT = 'Leave out deliveries_per_commit, and pass max_rows to ruststream.claim.';
	ELSIF s.kind <> 'queue' AND (s.rate_limit IS NOT NULL OR s.fair OR s.workers_per_key > 1) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'only a subscription to a queue has rate_limit, fair and workers_per_key',
			HINT = 'Leave out these settings.';
	ELSIF s.kind IN ('change', 'view') THEN
		RETURN; -- ruststream_derive refuses the options that its runs lack
	ELSIF s.min_interval IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'only a subscription of ruststream.on_change has min_interval', HINT = 'Leave out min_interval.';
	ELSIF s.batch_size IS NOT NULL AND s.deliveries_per_commit > 1 THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'batch_size and deliveries_per_commit cannot be combined',
			DETAIL = 'A batch is one delivery of several rows, with a commit of its own.',
			HINT = 'Leave out deliveries_per_commit. '
				'If the handler takes one row at a time, leave out batch_size instead.';
	ELSIF s.batch_size IS NOT NULL AND s.transactional THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'a batch subscription cannot be transactional',
			DETAIL = 'The writes of one call cannot be rolled back for only some of its rows, '
				'so a task''s writes can be committed twice.',
			HINT = 'Set transactional => false, or leave out batch_size and use deliveries_per_commit.';
	ELSIF s.workers_per_key > 1 AND s.coalescing THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'workers_per_key cannot be combined with coalescing', HINT = 'Leave out one of the two.';
	END IF;
END $$;
