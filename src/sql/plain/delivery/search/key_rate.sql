/*
 * rate_limit_per_key.  A claim of a partition key uses a slot of rate_period / rate_limit_per_key, and the key's next
 * claim may begin when that slot has passed.  Until then, claim_N passes the key as if it were busy (fair.sql).
 *
 * A memo for each key has the beginning of its last slot.  A claim writes that memo under the key's group lock, and
 * commits it with the lease.  Only the lease form commits a claim before the handler runs, so only that form can have a
 * limit.  All times are Unix times in seconds.
 *
 * Twin: src/backend/shmem/key_rate.c
 */

-- Return the length of a subscription's slots in seconds, or NULL if it has no limit.
CREATE OR REPLACE FUNCTION ruststream_internal.key_slot_length(s ruststream_internal.subscription)
RETURNS numeric
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.seconds(s.rate_period) / s.rate_limit_per_key;
END $$;

-- Return the kind of a key's memo.  It has a hash, because a key may be too long for the index.
CREATE OR REPLACE FUNCTION ruststream_internal.key_memo(key text)
RETURNS text
LANGUAGE sql IMMUTABLE STRICT
RETURN 'slot ' || to_hex(hashtextextended(key COLLATE "C", 0));

-- Return the end of a key's current slot, or NULL if the key is free.  Ignore a claim from before a step of the clock.
CREATE OR REPLACE FUNCTION ruststream_internal.throttled_until(subscription_id integer, key text, slot_length numeric)
RETURNS numeric
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	begins numeric := ruststream_internal.recall(subscription_id, ruststream_internal.key_memo(key));
	now numeric := extract(epoch FROM clock_timestamp());
BEGIN
	RETURN CASE WHEN begins <= now AND now < begins + slot_length THEN begins + slot_length END;
END $$;

/*
 * Record for the rest of the transaction when the first of the throttled keys that claim_N has passed becomes free.
 *
 * With many such keys, one is always about to become free, and each empty claim passes all of them.  So the next claim
 * waits a little for each key.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_throttled(free_at numeric, keys integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	rest_per_key CONSTANT numeric := 0.0003;
BEGIN
	PERFORM set_config('ruststream_session.key_free_at', CASE WHEN keys = 0 THEN ''
		ELSE greatest(free_at, extract(epoch FROM clock_timestamp()) + keys * rest_per_key)::text END, true);
END $$;

-- Return the time that the subscription's claim has just recorded, or NULL if that claim has passed no throttled key.
CREATE OR REPLACE FUNCTION ruststream_internal.key_free_at(s ruststream_internal.subscription)
RETURNS timestamptz
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN CASE WHEN s.rate_limit_per_key IS NOT NULL
		THEN to_timestamp(nullif(current_setting('ruststream_session.key_free_at', true), '')::numeric) END;
END $$;

/*
 * Begin a slot for the key of each delivery.  The caller holds the group locks of these keys.
 *
 * Each new memo also deletes the passed ones among a few random others.  So the number of memos follows the number of
 * throttled keys, and not the number of all keys that were ever claimed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.use_key_slots(
	s ruststream_internal.subscription, deliveries ruststream_internal.delivery[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_sort = off
AS $$
DECLARE
	sample_size CONSTANT integer := 4;
	now numeric := extract(epoch FROM clock_timestamp());
	passed numeric := now - ruststream_internal.key_slot_length(s);
	d ruststream_internal.delivery;
	start pg_catalog.text;
	sample pg_catalog.record;
BEGIN
	FOREACH d IN ARRAY deliveries LOOP
		CONTINUE WHEN d.ordering_group IS NULL;
		PERFORM ruststream_internal.remember(s.id, ruststream_internal.key_memo(d.ordering_group), now::text);
		start := ruststream_internal.key_memo(concat(now, d.id));
		FOR sample IN SELECT m.kind, m.number, m.value FROM ruststream_internal.memo AS m
			WHERE m.subscription_id = s.id AND m.kind > start ORDER BY m.kind LIMIT sample_size
		LOOP
			CONTINUE WHEN NOT starts_with(sample.kind, 'slot ');
			CONTINUE WHEN sample.value::numeric > passed;
			PERFORM FROM ruststream_internal.memo AS m
			WHERE (m.subscription_id, m.kind, m.number) = (s.id, sample.kind, sample.number) FOR UPDATE SKIP LOCKED;
			CONTINUE WHEN NOT FOUND;
			DELETE FROM ruststream_internal.memo AS m
			WHERE (m.subscription_id, m.kind, m.number) = (s.id, sample.kind, sample.number);
		END LOOP;
	END LOOP;
END $$;
