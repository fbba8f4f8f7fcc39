/*
 * The lowest steps of a delivery: execute a statement on a claimed row, and report a step to tests.
 */

-- Execute one statement of the subscription's function operate_N, and return its number of rows.
CREATE OR REPLACE FUNCTION ruststream_internal.operate(
	state ruststream_internal.state, s ruststream_internal.subscription, operation text, d ruststream_internal.delivery,
	until timestamptz DEFAULT NULL, origin jsonb DEFAULT NULL)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	row_count bigint;
BEGIN
	EXECUTE format('SELECT ruststream_internal.operate_%s($1, $2, $3, $4, $5, $6)', s.id)
		INTO row_count USING operation, d, until, origin, coalesce(s.quarantined, '{}'), state.path;
	-- A trigger's SET would outlast the SET clauses of our functions.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	RETURN row_count;
END $$;

-- Report a step of a delivery.  Tests replace this function to stop a delivery there.
CREATE OR REPLACE FUNCTION ruststream_internal.trace_step(step text)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	RAISE NOTICE '%', step;
END $$;
