/*
 * The second half of ruststream.exchange: claim tasks.  exchange.sql explains the arguments "path" and "settings".
 *
 * A crash costs each task that the process has claimed an attempt, and we cannot tell which task has caused it.  These
 * rules limit the damage to the other tasks:
 *
 * - Only a first attempt may wait in a worker, and only if two more attempts remain.
 * - Most crashes are no task's fault, so after one lost attempt a task starts together with others again.
 * - After two lost attempts, each further attempt runs alone.  So does the last attempt of a task that has lost one.
 *
 * The signs of a lost attempt are an expired lease in the claimed row, and SQLSTATE 55R01 in ruststream.failure.  Both
 * are needed: that view keeps only the newest failures, and a hand-back or a claim of the same key clears the lease.
 */

-- Return a text in which %XX replaces each byte of UTF-8 that is reserved in a URL.
CREATE OR REPLACE FUNCTION ruststream_internal.percent_encoded(plain text)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT string_agg(
	CASE WHEN c.letter COLLATE "C" ~ '[A-Za-z0-9_.~-]' THEN c.letter
		ELSE regexp_replace(upper(encode(convert_to(c.letter, 'UTF8'), 'hex')), '..', E'%\\&', 'g') END,
	'' ORDER BY c.place)
FROM string_to_table(plain, NULL) WITH ORDINALITY AS c (letter, place);
$$;

/*
 * Return the eight hexadecimal digits that end the idempotency keys of a queue's tasks.  The command line and Python
 * call this too.  Hash the names without quotes, so that no setting of a session changes the result.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.queue_hash(queue regclass)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names pg_catalog.text[] := current_database()::text
		|| (pg_identify_object_as_address('pg_class'::regclass, queue, 0)).object_names;
BEGIN
	RETURN left(encode(sha256(convert_to(names::text, getdatabaseencoding())), 'hex'), 8);
END $$;

/*
 * Claim up to "wanted" rows.  Return them as the tasks of a result, and describe in "retries" those that have had an
 * earlier attempt.  Both are NULL if they would be empty.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.claim_tasks(
	path text, subscription text, settings jsonb, wanted integer, OUT tasks json[], OUT retries jsonb)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	lease_column pg_catalog.text := settings ->> 'locked_until_column';
	time_column pg_catalog.text := settings ->> 'published_at_column';
	key_column pg_catalog.text := settings ->> 'partition_key_column';
	has_payload boolean := settings ? 'payload_column';
	counts_attempts boolean := settings ? 'attempt_column';
BEGIN
	SELECT array_agg(to_json(task)),
		jsonb_agg(jsonb_build_object('place', c.ordinality, 'id', c.id, 'attempt', c.attempt,
			'has_expired', c."row" ->> lease_column IS NOT NULL))
			-- At a counted first attempt, an expired lease comes from the delay of a release.
			FILTER (WHERE c.attempt > 1 OR NOT counts_attempts AND c."row" ->> lease_column IS NOT NULL)
	INTO tasks, retries
	FROM ruststream_internal.claim_under(path, subscription, wanted) WITH ORDINALITY AS c,
		LATERAL (SELECT (c."row" ->> time_column)::timestamptz OFFSET 0) AS p (at),
		LATERAL (SELECT c.id, c.attempt, c.lease,
			-- As texts, because a worker's parser may refuse one task's JSON, and must still read the result.
			(CASE WHEN has_payload THEN c.payload ELSE c."row" END)::text AS payload, c.headers::text,
			c."row" ->> key_column AS partition_key,
			concat(
				CASE WHEN ltrim(c.id, '0123456789abcdef-') = '' THEN c.id
					ELSE ruststream_internal.percent_encoded(c.id) END,
				CASE WHEN p.at >= '1970-01-01 00:00:00.001+00' AND isfinite(p.at)
					THEN '@' || floor(extract(epoch FROM p.at) * 1000) END,
				'@', settings ->> 'queue_hash') AS idempotency_key) AS task;
END $$;

-- Call claim under the caller's search path.  While a claim waits for a lock, the round's reports cannot commit.
CREATE OR REPLACE FUNCTION ruststream_internal.claim_under(path text, subscription text, wanted integer)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1 s'
AS $$
BEGIN
	path := set_config('search_path', path, true);
	RETURN QUERY SELECT * FROM ruststream.claim(subscription, wanted);
END $$;

/*
 * Return what must happen to each of the retries that claim_tasks has described, in the order of the claim:
 *
 *	running		the worker still runs an earlier attempt, whose lease has expired
 *	spent		the task has lost its last attempt, and must end
 *	alone		the task has lost two attempts, or it has lost one and this is its last
 *	ordinary	none of these
 */
CREATE OR REPLACE FUNCTION ruststream_internal.judge_retries(
	subscription text, settings jsonb, running text[], retries jsonb)
RETURNS TABLE (place integer, verdict text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	max_attempts bigint := settings ->> 'max_attempts';
	is_ordered boolean := settings -> 'is_ordered';
	counts_attempts boolean := settings ? 'attempt_column';
BEGIN
	RETURN QUERY
	WITH loss AS MATERIALIZED (
		SELECT * FROM jsonb_to_recordset(ruststream_internal.lost_attempts($1,
			ARRAY(SELECT e ->> 'id' FROM jsonb_array_elements(retries) AS e)))
			AS f (id text, attempt bigint, worker text))
	SELECT r.place, CASE
		WHEN r.has_expired AND r.id = ANY (running) THEN 'running'
		-- A reopened row keeps its attempt and its failures.  The claim that has recorded an expired lease has also
		-- ended the task, so only a loss that a worker has recorded can be unsettled.
		WHEN r.attempt > max_attempts AND (r.has_expired OR is_ordered OR l.reported = r.attempt - 1) THEN 'spent'
		-- Without an attempt column, we cannot tell the first loss from the second.
		WHEN NOT counts_attempts THEN 'alone'
		WHEN l.lost >= CASE WHEN r.attempt >= max_attempts THEN 1 ELSE 2 END THEN 'alone'
		ELSE 'ordinary' END
	FROM jsonb_to_recordset(retries) AS r (place integer, id text, attempt bigint, has_expired boolean),
		-- Both signs can show the same attempt, and a hand-back can make the view list it twice.
		LATERAL (SELECT count(DISTINCT a.attempt), max(a.attempt) FILTER (WHERE a.worker IS NOT NULL)
			FROM (SELECT loss.attempt, loss.worker FROM loss WHERE loss.id = r.id AND loss.attempt < r.attempt
				UNION ALL SELECT r.attempt - 1, NULL WHERE r.has_expired) AS a) AS l (lost, reported)
	ORDER BY r.place;
END $$;

/*
 * Return how many of the "claimed" rows a worker may keep, counted from the first, and the places of all spent ones.
 * The other results are those of exchange.
 *
 * Errors: 55000 the claim has taken a task that the worker still runs.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.limit_claim(
	subscription text, settings jsonb, free integer, running text[], claimed integer, retries jsonb,
	OUT kept integer, OUT spent integer[], OUT is_alone boolean, OUT needs_slot boolean)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	retry pg_catalog.record;
	slot integer;
BEGIN
	spent := '{}';
	is_alone := false;
	needs_slot := false;
	FOR retry IN SELECT * FROM ruststream_internal.judge_retries(subscription, settings, running, retries) LOOP
		slot := retry.place - cardinality(spent);
		IF retry.verdict = 'running' THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = 'claims wait until the expired lease of a running task is renewed';
		ELSIF retry.verdict = 'spent' THEN
			spent := spent || retry.place;
		ELSIF kept IS NOT NULL THEN
			CONTINUE;
		ELSIF slot > free OR retry.verdict = 'alone' AND slot > 1 THEN
			kept := retry.place - 1;
			needs_slot := true;
		ELSIF retry.verdict = 'alone' THEN
			kept := retry.place;
			is_alone := true;
		END IF;
	END LOOP;
	kept := coalesce(kept, claimed);
END $$;

/*
 * Return how many of the "wanted" rows precede the first retry that would get no free slot.  This only reads, so it is
 * much cheaper than a claim that is rolled back.  It is an estimate, and limit_claim still checks the claimed rows.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.count_before_retry(
	subscription text, settings jsonb, free integer, wanted integer)
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '10 ms'
AS $$
DECLARE
	relation pg_catalog.regclass;
	claim_order pg_catalog.text := concat_ws(', ', quote_ident(settings ->> 'priority_column'),
		quote_ident(settings ->> 'retry_after_column'), quote_ident(settings ->> 'id_column'));
	place integer;
BEGIN
	-- Even planning can run the code of a table's owner, and only claim can protect other roles from that.  A policy
	-- needs the caller's path.  Partitions and shards are claimed in another order.
	SELECT s.queue INTO relation
	FROM ruststream_internal.round_subscription(subscription) AS s JOIN pg_class AS c ON c.oid = s.queue
	WHERE s.owner = session_user AND s.owner = current_user
		AND pg_get_userbyid(c.relowner) = s.owner AND NOT c.relrowsecurity AND c.relkind = 'r'
		AND to_regclass('pg_catalog.pg_dist_partition') IS NULL;
	-- Without a retry_after column, the claim passes over a row that has just failed, but this query would not.
	IF NOT FOUND OR NOT settings ?& ARRAY['attempt_column', 'retry_after_column'] THEN
		RETURN wanted;
	END IF;
	-- Limit the rows before testing their time, or the scan would pass all delayed rows.
	EXECUTE format('SELECT min(place) FROM (SELECT attempt, row_number() OVER () AS place FROM ('
			'SELECT %1$I AS attempt, %2$I AS due FROM ONLY %3$s WHERE (%4$I IS NULL OR %4$I <= $1) %5$s %6$s '
			'ORDER BY %7$s LIMIT $3) AS first WHERE due <= $1) AS due WHERE attempt > 1 AND place > $2',
		settings ->> 'attempt_column', settings ->> 'retry_after_column', relation,
		settings ->> 'locked_until_column',
		'AND ' || quote_ident(settings ->> 'processed_at_column') || ' IS NULL',
		'AND ' || quote_ident(settings ->> 'group_column') || ' = ' || quote_literal(subscription), claim_order)
	INTO place USING clock_timestamp(), free, wanted;
	RETURN coalesce(place - 1, wanted);
EXCEPTION
	WHEN OTHERS THEN
		RETURN wanted; -- If the error concerns the claim too, the claim explains it.
END $$;

-- Return the claimed tasks that limit_claim lets the worker keep.  End the spent ones, and hand back the rest.
CREATE OR REPLACE FUNCTION ruststream_internal.keep_claimed(
	path text, subscription text, max_attempts integer, claimed json[], kept integer, spent integer[],
	OUT tasks json[])
RETURNS json[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	tasks := '{}';
	FOR place IN 1 .. cardinality(claimed) LOOP
		-- Never hand a spent task back, because that would clear its expired lease.
		IF place = ANY (spent) THEN
			-- This SQLSTATE tells settle that the claim has recorded the failure already.
			PERFORM ruststream_internal.apply_reports(path, subscription, max_attempts, jsonb_build_array(
				jsonb_build_object('id', claimed[place] ->> 'id', 'lease', claimed[place] ->> 'lease',
					'action', 'dead_letter', 'sqlstate', '55R01',
					'reason', 'attempt is above max_attempts: a worker crashed, or the task was moved or reopened')));
		ELSIF place > kept THEN
			PERFORM ruststream_internal.write_report(path, subscription, 'unstarted', claimed[place]::jsonb);
		ELSE
			tasks := tasks || claimed[place];
		END IF;
	END LOOP;
END $$;

/*
 * Claim the tasks of a round, and end those that have lost their last attempt.  is_empty means that no row was due.
 * The other results are those of exchange.  After an error, the caller must roll back.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.claim_round(
	path text, subscription text, settings jsonb, free integer, ahead integer, running text[],
	OUT tasks json[], OUT is_alone boolean, OUT needs_slot boolean, OUT is_empty boolean)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	max_attempts integer := settings ->> 'max_attempts';
	is_limited boolean := settings -> 'is_limited';
	wanted integer;
	claim pg_catalog.record;
	verdict pg_catalog.record;
	claimed pg_catalog.json[];
	-- A worker reads the result as one text, and Node.js crashes at 512 MB.
	max_bytes CONSTANT integer := 64000000;
	fitting integer;
	started pg_catalog.timestamptz := pg_catalog.clock_timestamp();
	-- When this session has last met a retry.  It only saves work, so a pooler may mix up the sessions.
	hint CONSTANT pg_catalog.text := 'ruststream_session.retry_met_at';
	epoch numeric := extract(epoch FROM started);
	met_at numeric := nullif(pg_catalog.current_setting(hint, true), '');
BEGIN
	tasks := '{}';
	is_alone := false;
	is_empty := false;
	-- A waiting task would hold its key or its group, or start later than its rate limit has planned.
	needs_slot := coalesce(max_attempts < 3, false) OR is_limited OR (settings -> 'is_ordered')::boolean;
	wanted := least(free::bigint + CASE WHEN needs_slot THEN 0 ELSE ahead END, (settings ->> 'burst')::numeric, 500);

	-- A stream of first attempts does not pay for this look.  A new session knows nothing yet, so it looks for a while.
	IF wanted > free AND coalesce(met_at, epoch) > epoch - 3 THEN
		fitting := ruststream_internal.count_before_retry(subscription, settings, free, wanted);
		needs_slot := fitting < wanted;
		wanted := fitting;
		IF needs_slot OR met_at IS NULL THEN
			PERFORM set_config(hint, epoch::text, false);
		END IF;
	END IF;

	-- Only the claimed rows show how many the worker may keep.  If they are too many, roll back, and claim fewer.
	LOOP
		IF wanted = 0 THEN
			RETURN;
		END IF;
		BEGIN
			claim := ruststream_internal.claim_tasks(path, subscription, settings, wanted);
			-- The claim also revokes an expired lease if another task of the same key or group is more urgent.
			-- A query in the same condition would start an executor in each round.
			IF running <> '{}' AND settings -> 'is_ordered' = 'true' THEN
				PERFORM FROM jsonb_to_recordset(ruststream_internal.lost_attempts(subscription, running))
					AS f (at numeric) WHERE f.at >= epoch;
				IF FOUND THEN
					RAISE object_not_in_prerequisite_state USING
						MESSAGE = 'claims wait until the expired lease of a running task is renewed';
				END IF;
			END IF;
			claimed := coalesce(claim.tasks, '{}');
			fitting := cardinality(claimed);
			IF pg_column_size(claimed) > max_bytes THEN
				SELECT greatest(count(*), 1) INTO fitting
				FROM (SELECT sum(pg_column_size(c.task)) OVER (ORDER BY c.place)
					FROM unnest(claimed) WITH ORDINALITY AS c (task, place)) AS s (bytes)
				WHERE s.bytes <= max_bytes;
			END IF;
			IF claim.retries IS NULL AND fitting = cardinality(claimed) THEN
				tasks := claimed;
				is_empty := claim.tasks IS NULL;
				RETURN;
			END IF;
			verdict := ruststream_internal.limit_claim(
				subscription, settings, free, running, cardinality(claimed), claim.retries);
			-- A task that runs alone is the only one in the result.
			IF NOT verdict.is_alone THEN
				verdict.kept := least(verdict.kept, fitting);
			END IF;
			needs_slot := needs_slot OR verdict.needs_slot;
			-- A rollback does not return the slots of a rate limit, so the smaller claim would never get a row.
			EXIT WHEN verdict.kept = cardinality(claimed) OR is_limited;
			wanted := verdict.kept;
			RAISE SQLSTATE 'RSX01';
		EXCEPTION
			WHEN SQLSTATE 'RSX01' THEN
				PERFORM set_config(hint, epoch::text, false);
			WHEN program_limit_exceeded THEN -- The payloads do not fit into one value.
				IF wanted = 1 THEN
					RAISE;
				END IF;
				wanted := 1;
		END;
	END LOOP;

	is_alone := verdict.is_alone;
	PERFORM set_config(hint, epoch::text, false);
	tasks := ruststream_internal.keep_claimed(path, subscription, max_attempts, claimed, verdict.kept, verdict.spent);
END $$;
