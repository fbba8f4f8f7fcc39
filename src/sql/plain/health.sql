
/*
 * The score that decides whether a subscription is failing.  core/health.c explains the rule.
 *
 * Workers only insert rows into the counters, so they share no row that they would have to update.  Readers and merges
 * compute the score from these rows.  The table is logged, so the score survives a crash.
 */

-- Return true if a failure at this attempt adds to the score.  Deployments cause the first expired lease of a task.
CREATE OR REPLACE FUNCTION ruststream_internal.failure_is_scored(
	attempt bigint, max_attempts bigint, lease_has_expired boolean)
RETURNS boolean
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN CASE WHEN lease_has_expired THEN attempt = least(max_attempts, 2) ELSE attempt <= 1 END;
END $$;

-- Return the health after some completions, and then some scored failures.  It is NULL at first.
CREATE OR REPLACE FUNCTION ruststream_internal.health_after(
	h ruststream_internal.health, is_schedule boolean, completions bigint, failures bigint, at timestamptz)
RETURNS ruststream_internal.health
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	h.score := coalesce(h.score, 0);
	IF completions > 0 THEN
		IF is_schedule OR at - h.failed_at >= interval '1 min' THEN
			h.score := 0;
		ELSE
			h.score := greatest(h.score - completions, 0);
		END IF;
		h.completed_at := at;
	END IF;
	IF failures > 0 THEN
		IF h.score < 3 THEN
			h.reached_at := at;
		END IF;
		h.score := least(h.score + failures * CASE WHEN is_schedule THEN 3 ELSE 1 END, 20);
		h.failed_at := at;
	END IF;
	RETURN h;
END $$;

-- Return true if a subscription with this health is failing at the given time.
CREATE OR REPLACE FUNCTION ruststream_internal.is_failing(h ruststream_internal.health, at timestamptz)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT (h.score >= 3 AND at - h.reached_at >= interval '1 min') IS TRUE;
$$;

-- Return the health that follows from rows of a subscription's counters.
CREATE OR REPLACE FUNCTION ruststream_internal.health_of(
	subscription_id integer, counters ruststream_internal.counter[])
RETURNS ruststream_internal.health
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_schedule CONSTANT boolean := EXISTS (
		SELECT FROM ruststream_internal.subscription AS s WHERE s.id = subscription_id AND s.kind = 'schedule');
	h ruststream_internal.health;
	merged ruststream_internal.health;
	one pg_catalog.record;
	place bigint;
	applied bigint;
BEGIN
	h.score := 0;
	h.resumed_at := to_timestamp(ruststream_internal.recall(subscription_id, 'resumed')::double precision);
	FOR one IN
		SELECT c.since, c.health, coalesce(c.failed_after, '{}') AS failed_after,
			coalesce(n.ack, 0) + coalesce(n.completed, 0) AS completions
		FROM unnest(counters) AS c, jsonb_to_record(c.counts) AS n (ack bigint, completed bigint)
		ORDER BY c.since
	LOOP
		merged := one.health;
		IF merged.score IS NULL THEN
			CONTINUE WHEN one.since < h.resumed_at;
			applied := 0;
			FOREACH place IN ARRAY one.failed_after LOOP
				h := ruststream_internal.health_after(h, is_schedule, place - applied, 1, one.since);
				applied := place;
			END LOOP;
			h := ruststream_internal.health_after(h, is_schedule, one.completions - applied, 0, one.since);
		ELSIF merged.resumed_at IS NOT DISTINCT FROM h.resumed_at THEN
			-- Usually a merged row comes first, and this restores its health.  But a merge skips the rows that another
			-- merge has locked.  Then its completions reduce the earlier score, and its own score is added.
			h := ruststream_internal.health_after(h, is_schedule, one.completions, 0, one.since);
			h := ruststream_internal.health_after(h, false, 0, merged.score, merged.reached_at);
			h.failed_at := greatest(h.failed_at, merged.failed_at);
			h.completed_at := greatest(h.completed_at, merged.completed_at);
		END IF;
	END LOOP;
	RETURN h;
END $$;
