/*
 * Let claims skip the rows that wait after a refused claim, and delete the entries that are obsolete.
 *
 * shared/refusal.sql has these entries, and delivery/refusal.sql writes them.  A claim with a row lock changes no row,
 * so only the other forms have any.
 *
 * Twin: src/backend/delivery/search/refused.c
 */

-- Return true if a subscription has any entry.  Each claim of the other forms asks, so this must be cheap.
CREATE OR REPLACE FUNCTION ruststream_internal.has_refusals(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	PERFORM FROM ruststream_internal.refused_row AS r WHERE r.subscription_id OPERATOR(pg_catalog.=) $1 LIMIT 1;
	RETURN FOUND;
END $$;

-- Return a list of returns (cursor.sql) that makes a claim skip these rows.  Later rows of their ordering groups wait.
CREATE OR REPLACE FUNCTION ruststream_internal.skipping(ids text[])
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT coalesce(jsonb_object_agg(r.id, '[0, "infinity"]'::jsonb), '{}') FROM unnest(ids) AS r (id));
END $$;

/*
 * Delete the entries whose rows are gone, finished, leased or delayed.  A session does so at most once per second, and
 * spends at most a tenth of its time on it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.review_refusals(s ruststream_internal.subscription, path text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	setting pg_catalog.text := 'ruststream_session.review_after_' || s.id;
	began numeric := extract(epoch FROM clock_timestamp());
	ids pg_catalog.text[];
	ends pg_catalog.timestamptz[];
	obsolete pg_catalog.text[];
BEGIN
	IF began < nullif(current_setting(setting, true), '')::numeric THEN
		RETURN;
	END IF;
	SELECT array_agg(r.row_id), array_agg(r.until) INTO ids, ends FROM ruststream_internal.refusals(s.id) AS r;
	IF ids IS NULL THEN
		RETURN;
	END IF;
	BEGIN
		EXECUTE format('SELECT ruststream_internal.obsolete_%s($1, $2, $3)', s.id) INTO obsolete USING ids, ends, path;
	EXCEPTION
		WHEN data_exception THEN
			obsolete := ids; -- the id column has another type now
	END;
	-- A policy's SET would outlast the SET clauses of our functions.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	PERFORM ruststream_internal.forget_refusals(s.id, obsolete),
		set_config(setting, (began + greatest((extract(epoch FROM clock_timestamp()) - began) * 10, 1))::text, false);
END $$;

-- Return the list of returns for the rows that wait now, or NULL if the subscription has no entry.
CREATE OR REPLACE FUNCTION ruststream_internal.waiting_refusals(s ruststream_internal.subscription, path text)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NOT ruststream_internal.has_refusals(s.id) THEN
		RETURN NULL;
	END IF;
	PERFORM ruststream_internal.review_refusals(s, path);
	RETURN ruststream_internal.skipping(
		ARRAY(SELECT r.row_id FROM ruststream_internal.refusals(s.id) AS r WHERE r.is_waiting));
END $$;

-- The function obsolete_N: return the ids whose rows no claim could take at the ends of their waits, or now.
CREATE OR REPLACE FUNCTION ruststream_internal.obsolete_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	id {id_type};
	until pg_catalog.timestamptz;
	obsolete pg_catalog.text[];
BEGIN
	{use_path}
	FOR i IN 1 .. cardinality(ids) LOOP
		id := ids[i];
		until := GREATEST(ends[i], now);
		PERFORM FROM {table} AS q WHERE q.{id} = id AND {is_own} [[retry_after: AND (q.{retry_after} <= until) IS TRUE]]
			[[lease: AND (q.{locked_until} > now) IS NOT TRUE]];
		IF NOT FOUND THEN
			obsolete := array_append(obsolete, ids[i]);
		END IF;
	END LOOP;
	RETURN obsolete;
END$template$::pg_catalog.text;
$$;

/*
 * The function due_N: return the first or last due rows that are not in "returns", without locking them.  Unlike a
 * claim, this also finds the rows that wait for others of their ordering group.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.due_template()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
WITH scan (template) AS (SELECT $template$
		RETURN QUERY SELECT ({delivery}).* FROM {table} AS q WHERE {own_rows} {due} {free} {not_skipped}
			ORDER BY %s LIMIT max_rows;$template$)
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	horizon pg_catalog.timestamptz := now;
	skipped {id_type}[] := quarantined_ids;
BEGIN
	{use_path}
	IF is_reversed THEN $template$ || format(s.template, '{reverse_order}') || $template$
	ELSE $template$ || format(s.template, '{order}') || $template$
	END IF;
END$template$
FROM scan AS s;
$$;
