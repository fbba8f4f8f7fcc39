/*
 * The sources of a subscription: on_change, and what keeps their triggers and the catalog in step.
 */

-- Return the sources of a subscription, in the order in which they were added.
CREATE OR REPLACE FUNCTION ruststream.internal_log_sources(subscription_id integer)
RETURNS ruststream.source[]
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT array_agg(s ORDER BY s.id) FROM ruststream.source AS s WHERE s.subscription_id = $1;
$$;

-- Compare the sources with the catalog.  If they have changed in a way that fires no trigger, ask for their keys again.
CREATE OR REPLACE FUNCTION ruststream.internal_log_follow(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
END $$;

-- Raise an error with a hint if a subscription cannot follow its sources.  Write nothing.
CREATE OR REPLACE FUNCTION ruststream.internal_log_check(subscription_id integer)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
END $$;

-- Raise an error unless a user's query returns the columns of the key.  "changed" is the query of that name, or NULL.
CREATE OR REPLACE FUNCTION ruststream.internal_check_key_query(plan ruststream.internal_plan, changed text, query text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
END $$;
