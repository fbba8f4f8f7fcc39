/*
 * The runs of on_change.  They behave as src/backend/change/run.h describes, but one at a time.
 *
 * A run locks its subscription's row in "progress".  It takes all entries of the log, and adds their keys to the set of
 * waiting keys.  It then removes one portion from the set, and calls the function for it.
 *
 * No change is missed, because the mapping begins after the writer's commit, and the call after the mapping.  No older
 * result overwrites a newer one, because the call begins after the lock is held, at read committed.
 */

-- Add the keys of items, or of a whole table, to the set.  "model" has their source, cause and time.
CREATE OR REPLACE FUNCTION ruststream_internal.map(plan ruststream_internal.plan, model ruststream_internal.waiting,
	items text[])
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	query pg_catalog.text := ruststream_internal.mapping(plan, model.source_id, model.part, items IS NULL);
	keys pg_catalog.text[];
	was_empty boolean;
BEGIN
	model.source_id := NULL;
	model.part := NULL;
	model.due := model.since;
	model.lane := CASE WHEN items IS NULL THEN 'bulk' ELSE 'live' END;
	FOR keys IN
		SELECT array_agg(k.item ORDER BY k.n)
		FROM ruststream_internal.fetch(plan, query, items) WITH ORDINALITY AS k (item, n)
		WHERE query IS NOT NULL GROUP BY k.n / 10000 ORDER BY k.n / 10000
	LOOP
		IF cardinality(keys) > 1000 THEN
			model.lane := 'bulk';
		END IF;
		was_empty := ruststream_internal.add_waiting(model, keys, was_empty);
	END LOOP;
END $$;

/*
 * After an error, return true if that is because items are not valid for their types any more, as after the rename of
 * an enum's label.  A refresh then replaces them.  Raise a transient error if the plan is outdated.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.drops_unreadable(plan ruststream_internal.plan, source_id integer,
	items text[])
RETURNS boolean
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.require_names(plan.named);
	BEGIN
		PERFORM ruststream_internal.fetch(plan, format('SELECT pg_catalog.count(c) FROM (%s) AS c',
			coalesce(plan.logged[array_position(plan.source_ids, source_id)], ruststream_internal.unpack(plan.key))),
			items);
	EXCEPTION
		WHEN data_exception OR integrity_constraint_violation THEN
			PERFORM ruststream_internal.request_refresh(plan.subscription_id,
				'a recorded value is no longer valid for its type');
			RETURN true;
		WHEN OTHERS THEN
			NULL; -- that error may pass, so the items fail like any others
	END;
	RETURN false;
END $$;

-- Move all entries to the set.  If a mapping fails, its rows join the set, so that portions find the cause.
CREATE OR REPLACE FUNCTION ruststream_internal.take_changes(plan ruststream_internal.plan)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	model ruststream_internal.waiting;
	items pg_catalog.text[];
BEGIN
	model.subscription_id := plan.subscription_id;
	model.lane := 'split';
	FOR model.source_id, model.part, model.cause, model.since, items IN
		SELECT * FROM ruststream_internal.take_entries(plan)
	LOOP
		BEGIN
			PERFORM ruststream_internal.map(plan, model, items);
		EXCEPTION
			WHEN OTHERS OR assert_failure THEN
				CONTINUE WHEN ruststream_internal.drops_unreadable(plan, model.source_id, items);
				model.due := clock_timestamp();
				PERFORM ruststream_internal.add_waiting(model,
					ARRAY(SELECT DISTINCT unnest(coalesce(items, '{NULL}'))));
		END;
	END LOOP;
END $$;

-- Append the keys that a query returns as items to the log.  take_own does not return them, because of their time.
CREATE OR REPLACE FUNCTION ruststream_internal.log_keys(plan ruststream_internal.plan, query text,
	items text[] DEFAULT NULL, others text[] DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	INSERT INTO ruststream_internal.change (subscription_id, is_bulk, kind, cause, at, rows, vals)
	SELECT plan.subscription_id, items IS NULL OR min(k.n) > 1, 'keys', ruststream_internal.cause(), now(), count(*),
		array_agg(k.item::text[])
	FROM ruststream_internal.fetch(plan, query, items, others) WITH ORDINALITY AS k (item, n) GROUP BY k.n / 1000;
END $$;

-- Call the function for these keys.  "is_inline" leaves deferred constraints to the caller's commit.
CREATE OR REPLACE FUNCTION ruststream_internal.call_function(plan ruststream_internal.plan, keys text[], cause xid8,
	is_inline boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names CONSTANT pg_catalog.text[] :=
		'{session_authorization, role, default_transaction_isolation, default_transaction_read_only}';
	settings pg_catalog.text[] := ARRAY(SELECT current_setting(n) FROM unnest(names) AS n);
	began pg_catalog.timestamptz := clock_timestamp();
	own pg_catalog.text[];
BEGIN
	PERFORM ruststream_internal.require_names(plan.named);
	-- The triggers copy the cause to the changes that the function makes, so that wait_for waits for them too.
	PERFORM set_config('ruststream_session.cause', cause::text, true),
		set_config('search_path', coalesce(plan.settings ->> 'search_path', ''), true);
	EXECUTE plan.call USING keys;
	IF NOT is_inline THEN
		SET CONSTRAINTS ALL IMMEDIATE; -- so that a key is blamed for them
	END IF;
	-- Restore the settings on which later steps rely.  The function's SET would outlast our SET clauses.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	FOR i IN 1 .. 4 LOOP
		IF current_setting(names[i]) <> settings[i] THEN
			PERFORM set_config(names[i], settings[i], false);
		END IF;
	END LOOP;
	PERFORM ruststream_internal.citus_fence();
	-- The function's own changes of these keys need no further run.
	own := ruststream_internal.take_own(plan.subscription_id, began);
	IF own IS NOT NULL THEN
		PERFORM ruststream_internal.log_keys(plan, ruststream_internal.keys_in(plan, format('(%s EXCEPT %s) AS q',
			ruststream_internal.unpack(plan.key), ruststream_internal.unpack(plan.key, '$2'))), own, keys);
	END IF;
	PERFORM set_config('ruststream_session.cause', '', true);
END $$;

/*
 * Call the function for a portion of keys, or map a portion of rows.  Return the number of keys that are done.  After
 * an error, put the portion back, or raise the error if "is_inline".
 *
 * No subscription of this edition has a timeout.  Instead, a cancel of the session counts as one, so that a key whose
 * function hangs does not stop each CALL.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.try_portion(plan ruststream_internal.plan,
	portion ruststream_internal.waiting[], is_inline boolean,
	OUT done integer, OUT has_failed boolean, OUT error ruststream_internal.error)
RETURNS record
LANGUAGE plpgsql
AS $$
DECLARE
	model ruststream_internal.waiting := portion[1];
	items pg_catalog.text[];
BEGIN
	done := 0;
	has_failed := false;
	SELECT array_agg(w.vals::text), min(w.cause), min(w.since) INTO items, model.cause, model.since
		FROM unnest(portion) AS w;
	IF model.source_id IS NULL THEN
		-- A function that publishes tasks can then give them a low priority.
		PERFORM set_config('ruststream_session.bulk', CASE model.lane WHEN 'bulk' THEN 'on' ELSE '' END, true);
		PERFORM ruststream_internal.call_function(plan, items, model.cause, is_inline);
		done := cardinality(items);
	ELSE
		PERFORM ruststream_internal.map(plan, model, nullif(items, '{NULL}'));
	END IF;
EXCEPTION
	WHEN OTHERS OR query_canceled OR assert_failure THEN
		GET STACKED DIAGNOSTICS error.code = RETURNED_SQLSTATE, error.message = MESSAGE_TEXT,
			error.detail = PG_EXCEPTION_DETAIL, error.hint = PG_EXCEPTION_HINT, error.context = PG_EXCEPTION_CONTEXT;
		-- Leave out our own statements.
		error.context := nullif(regexp_replace(error.context,
			E'(^|\n)[^\n]*(FROM \\(SELECT DISTINCT [*c]|ruststream_internal\\.).*', ''), '');
		IF error.code <> '57014' AND ruststream_internal.drops_unreadable(plan, model.source_id, items) THEN
			RETURN;
		ELSIF is_inline THEN
			RAISE;
		END IF;
		PERFORM ruststream_internal.discard_stale_plans(error);
		has_failed := ruststream_internal.put_back(portion,
			plan.relations[array_position(plan.source_ids, model.source_id)], error);
END $$;

/*
 * Choose the size of the next portion from the duration of this one.  A call should take about 25 ms, so that a live
 * change waits no longer.  A function of arrays may take long even for one key, for example without an index.  Its
 * calls may then take three times as long, or they would shrink to single keys.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.adapt_pace(p ruststream_internal.progress, takes_arrays boolean,
	keys integer, duration interval)
RETURNS ruststream_internal.progress
LANGUAGE plpgsql IMMUTABLE
AS $$
DECLARE
	microseconds bigint := greatest(date_part('epoch', duration) * 1e6, 1);
	fitting bigint;
BEGIN
	IF takes_arrays AND (keys = 1 OR microseconds < p.shortest) THEN
		p.shortest := microseconds;
	END IF;
	fitting := keys * greatest(25000, p.shortest * 3) / microseconds;
	IF keys >= p.portion_keys OR fitting < keys THEN
		p.portion_keys := greatest(least(fitting, keys * 10, 1000), 1);
	END IF;
	RETURN p;
END $$;

/*
 * Do one run.  The caller holds the lock.  "turn" is the position in the round of lanes, in which live changes wait for
 * at most one other portion, and no lane starves.  The other results are those of try_portion, or NULL without one.
 * With "is_inline", the run ignores min_interval and the times of retries.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.run_once(plan ruststream_internal.plan, is_inline boolean,
	INOUT turn integer, OUT done integer, OUT has_failed boolean, OUT error ruststream_internal.error)
RETURNS record
LANGUAGE plpgsql
AS $$
DECLARE
	id CONSTANT integer := plan.subscription_id;
	lanes CONSTANT pg_catalog.text[] := '[0:5]={live, split, live, bulk, live, failed}';
	former pg_catalog.jsonb := ruststream_internal.apply_settings(plan.settings);
	takes boolean := ruststream_internal.can_take(id, is_inline);
	p ruststream_internal.progress;
	first ruststream_internal.waiting;
	portion ruststream_internal.waiting[];
	began pg_catalog.timestamptz;
	outcome pg_catalog.record;
BEGIN
	IF takes THEN
		PERFORM ruststream_internal.take_changes(plan);
	END IF;
	IF plan.version IS DISTINCT FROM ruststream_internal.plan_version(id) THEN
		RAISE serialization_failure USING MESSAGE = 'the subscription has changed during the run', HINT = 'Try again.';
	END IF;
	SELECT o.* INTO p FROM ruststream_internal.progress AS o WHERE o.subscription_id = id;
	p.portion_keys := CASE WHEN p.portion_keys > 0 THEN p.portion_keys ELSE 10 END;
	FOR i IN 1 .. 6 LOOP
		first := ruststream_internal.first_waiting(id, lanes[turn],
			CASE WHEN is_inline THEN 'infinity' ELSE clock_timestamp() END);
		turn := (turn + 1) % 6;
		CONTINUE WHEN first.lane IS NULL;
		-- No live change waits for an inline run, so its portions need not depend on the time.
		portion := ruststream_internal.pick(first, CASE WHEN is_inline THEN 1000 ELSE p.portion_keys END);
		CONTINUE WHEN portion IS NULL; -- refresh has deleted it
		began := clock_timestamp();
		outcome := ruststream_internal.try_portion(plan, portion, is_inline);
		done := outcome.done;
		has_failed := outcome.has_failed;
		error := outcome.error;
		EXIT;
	END LOOP;
	IF done > 0 THEN
		p := ruststream_internal.adapt_pace(p, plan.takes_arrays, done, clock_timestamp() - began);
	ELSIF error.code = '57014' THEN
		p.portion_keys := greatest(cardinality(portion) / 4, 1);
	END IF;
	UPDATE ruststream_internal.progress AS o
		SET portion_keys = p.portion_keys, shortest = p.shortest,
			taken_at = CASE WHEN takes THEN clock_timestamp() ELSE o.taken_at END,
			added = CASE WHEN b.lane IS NULL THEN 0 ELSE o.added END,
			handled = CASE WHEN b.lane IS NULL THEN 0
				WHEN first.lane = 'bulk' THEN o.handled + coalesce(cardinality(portion), 0) ELSE o.handled END
		FROM ruststream_internal.first_waiting(id, 'bulk', NULL) AS b WHERE o.subscription_id = id;
	PERFORM ruststream_internal.apply_settings(former);
END $$;

-- Do one run for work or drain, in the current transaction.  The caller has found the subscription's check current.
CREATE OR REPLACE FUNCTION ruststream_internal.do_run(state ruststream_internal.state)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	id CONSTANT integer := state.subscription_id;
	checked pg_catalog.text := ruststream_internal.recall(id, 'checked');
	run pg_catalog.record;
BEGIN
	IF checked IS DISTINCT FROM state.watched THEN
		PERFORM ruststream_internal.forget_sources(), ruststream_internal.follow(id);
		state.watched := checked;
		-- Commit what they have written, because the check may fail, and a run must not lock the rows of sources.
		IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
			RETURN state;
		END IF;
	END IF;
	IF checked IS DISTINCT FROM state.planned THEN
		state.plan := ruststream_internal.make_plan(id);
		state.planned := checked;
	ELSIF NOT state.has_claimed THEN
		PERFORM ruststream_internal.check_sources(id);
	END IF;
	state.has_claimed := true;
	state.is_idle := NOT ruststream_internal.has_work(id, false);
	IF state.is_idle THEN
		RETURN state;
	END IF;
	PERFORM FROM ruststream_internal.progress AS p WHERE p.subscription_id = id FOR UPDATE SKIP LOCKED;
	IF NOT FOUND THEN
		state.is_idle := EXISTS (SELECT FROM ruststream_internal.progress AS p WHERE p.subscription_id = id);
		IF NOT state.is_idle THEN
			PERFORM ruststream_internal.stop_runs(id); -- to add the row
		END IF;
		RETURN state;
	END IF;
	run := ruststream_internal.run_once(state.plan, false, coalesce(state.turn, 0));
	state.turn := run.turn;
	IF run.done IS NULL THEN
		RETURN state;
	END IF;
	state.acked := coalesce(state.acked, 0) + run.done;
	state.remaining := state.remaining - run.done - run.has_failed::integer;
	IF run.has_failed THEN
		state.events := state.events || '{deliveries, failed}'::text[];
	END IF;
	IF ruststream_internal.is_cancel(run.error) THEN
		state.error := run.error;
	END IF;
	RETURN state;
END $$;
