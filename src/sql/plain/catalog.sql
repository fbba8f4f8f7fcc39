/*
 * Identify the caller, and read and write the tables ruststream.queue and ruststream.subscription.
 *
 * Users have no privileges on the tables.  The functions that read and write them are SECURITY
 * DEFINER.  They check the caller themselves, touch no user's table, and evaluate nothing
 * that a user has written.
 *
 * Functions that each delivery calls are written in PL/pgSQL, which keeps its plans.  PostgreSQL would plan
 * an SQL function again in each transaction.
 */

/*
 * The role that calls a SECURITY DEFINER function.  Inside such a function, current_user is the role
 * that installed this edition.  session_user is not reliable either, because ANALYZE, foreign keys and
 * users' SECURITY DEFINER functions run one role's code in the session of another role, which may be a
 * superuser.
 *
 * So each such function has a parameter of this type.  PostgreSQL evaluates and checks its default in
 * the caller's context.  Our functions pass the value on without a new check.  Other roles must not use
 * the type in a table or type, because they could then store another role's name and reuse it.  The
 * value may be null.
 */
CREATE DOMAIN ruststream.internal_role AS name CHECK (VALUE = current_user);
REVOKE ALL ON TYPE ruststream.internal_role FROM PUBLIC;

-- Return the current user, for functions that are not SECURITY DEFINER.
CREATE FUNCTION ruststream.internal_caller()
RETURNS oid
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT r.oid FROM pg_roles AS r WHERE r.rolname = current_user);
END $$;

-- Refuse an argument that is null or negative.
CREATE FUNCTION ruststream.internal_require(argument text, value anycompatible, zero anycompatible DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF value IS NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = format('argument "%s" must not be null', argument);
	ELSIF value < zero THEN
		RAISE invalid_parameter_value USING MESSAGE = format('%s must not be negative', argument);
	END IF;
END $$;

-- Change a user's table with the search path that its triggers expect, and return the number of rows.
CREATE FUNCTION ruststream.internal_execute(path text, statement text)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	changed bigint;
BEGIN
	PERFORM set_config('search_path', path, true);
	EXECUTE statement;
	GET DIAGNOSTICS changed = ROW_COUNT;
	RETURN changed;
END $$;

CREATE FUNCTION ruststream.internal_system_identifier()
RETURNS bigint
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT system_identifier FROM pg_control_system());
EXCEPTION
	WHEN insufficient_privilege THEN
		RETURN 0;
END $$;

-- Return the description of a queue, or NULL if the table is not attached.
CREATE FUNCTION ruststream.internal_queue_of(relation regclass)
RETURNS ruststream.queue
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT q FROM ruststream.queue AS q WHERE q.relation = $1);
END $$;

-- The same, but raise an error if the table is not attached.
CREATE FUNCTION ruststream.internal_queue_found(relation regclass)
RETURNS ruststream.queue
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	found_queue ruststream.queue := ruststream.internal_queue_of(relation);
BEGIN
	IF found_queue.relation IS NULL THEN
		RAISE undefined_object USING
			MESSAGE = format('table %s is not a queue', relation),
			HINT = 'Attach it with ruststream.attach_queue, or make a queue with ruststream.create_queue.';
	END IF;
	RETURN found_queue;
END $$;

-- Return the subscription with this name, or NULL.  The caller must be a member of its owner.
CREATE FUNCTION ruststream.internal_subscription_of(name text, caller ruststream.internal_role DEFAULT current_user)
RETURNS ruststream.subscription
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	found_subscription ruststream.subscription;
BEGIN
	SELECT s.* INTO found_subscription FROM ruststream.subscription AS s WHERE s.name = $1;
	IF FOUND AND NOT ruststream.internal_may_manage(found_subscription, caller) THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('must be a member of the owner of subscription "%s"', name),
			HINT = format('Use a role that is a member of %s.', found_subscription.owner_name);
	END IF;
	RETURN found_subscription;
END $$;

CREATE FUNCTION ruststream.internal_subscription_found(name text, caller ruststream.internal_role DEFAULT current_user)
RETURNS ruststream.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	found_subscription ruststream.subscription := ruststream.internal_subscription_of(name, caller);
BEGIN
	IF found_subscription.id IS NULL THEN
		RAISE undefined_object USING
			MESSAGE = format('subscription "%s" does not exist', name),
			HINT = 'Look up the name in the view ruststream.status.';
	END IF;
	RETURN found_subscription;
END $$;

-- Lock a subscription and return it, so that storing it later undoes no change of another session.
CREATE FUNCTION ruststream.internal_subscription_locked(name text, caller ruststream.internal_role DEFAULT current_user)
RETURNS ruststream.subscription
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM FROM ruststream.subscription AS s WHERE s.name = $1 AND ruststream.internal_may_manage(s, caller) FOR NO KEY UPDATE;
	RETURN ruststream.internal_subscription_found(name, caller);
END $$;

/*
 * If a subscription's owner is gone, the owner of its queue may manage it.  In a copy of the database, such
 * as a restored dump, look up the subscription's owner by name instead of by OID.
 */
CREATE FUNCTION ruststream.internal_may_manage(subscription ruststream.subscription, caller ruststream.internal_role DEFAULT current_user)
RETURNS boolean
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce(pg_has_role(caller, coalesce(
		(SELECT r.oid FROM pg_roles AS r WHERE r.oid = subscription.owner
			AND (r.rolname = subscription.owner_name OR ruststream.internal_is_here(subscription.database, subscription.catalog, subscription.system_identifier))),
		(SELECT r.oid FROM pg_roles AS r WHERE r.rolname = subscription.owner_name
			AND NOT ruststream.internal_is_here(subscription.database, subscription.catalog, subscription.system_identifier)),
		(SELECT c.relowner FROM pg_class AS c WHERE c.oid = subscription.queue),
		0), 'USAGE'), false);
END $$;

CREATE FUNCTION ruststream.internal_owns_table(relation oid, caller ruststream.internal_role DEFAULT current_user)
RETURNS boolean
LANGUAGE sql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce((SELECT coalesce(pg_has_role(caller, c.relowner, 'USAGE'), false)
				 FROM pg_class AS c WHERE c.oid = relation), false);
$$;

/*
 * Delete the queues and subscriptions of dropped tables.  An ordinary role cannot create an
 * event trigger, so this runs whenever a role attaches a queue or subscribes.
 */
CREATE FUNCTION ruststream.internal_delete_dropped()
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped regclass;
BEGIN
	FOR dropped IN SELECT q.relation FROM ruststream.queue AS q
		WHERE NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = q.relation)
		FOR UPDATE SKIP LOCKED
	LOOP
		PERFORM ruststream.internal_delete_queue(dropped);
	END LOOP;
END $$;

-- Insert or replace the description of a queue, and return the names of its subscriptions.
CREATE FUNCTION ruststream.internal_store_queue(queue ruststream.queue, caller ruststream.internal_role DEFAULT current_user)
RETURNS text[]
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing ruststream.queue;
	names text[];
BEGIN
	IF NOT ruststream.internal_owns_table(queue.relation, caller) THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be owner of table %s', queue.relation);
	END IF;
	SELECT q.* INTO existing FROM ruststream.queue AS q WHERE q.relation = queue.relation FOR UPDATE;
	IF NOT FOUND THEN
		INSERT INTO ruststream.queue SELECT ($1).*;
		RETURN '{}';
	END IF;
	-- This fails if the caller may not change one of the subscriptions.
	names := ARRAY(SELECT (ruststream.internal_subscription_found(s.name, caller)).name
		FROM ruststream.subscription AS s WHERE s.queue = existing.relation ORDER BY s.name);
	IF names <> '{}' AND (existing.id_column, existing.locked_until_column, existing.lock_key)
		IS DISTINCT FROM (queue.id_column, queue.locked_until_column, queue.lock_key)
	THEN
		RAISE object_in_use USING
			MESSAGE = format('queue %s has subscriptions', queue.relation),
			DETAIL = 'Its id_column, locked_until_column and lock_key cannot change, because a row that is being handled could be handled twice.',
			HINT = 'Detach the queue first. That deletes its subscriptions.';
	END IF;
	UPDATE ruststream.queue AS q
		SET (relation, id_column, group_column, fifo, priority_column, partition_key_column, retry_after_column, attempt_column,
			processed_at_column, locked_until_column, headers_column, payload_column, lock_key, isolation, wake, published_at_column) = ROW(($1).*)
		WHERE q.relation = existing.relation;
	RETURN names;
END $$;

-- Delete a queue and its subscriptions, and return their names.
CREATE FUNCTION ruststream.internal_delete_queue(relation regclass, caller ruststream.internal_role DEFAULT current_user)
RETURNS text[]
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	one ruststream.subscription;
	names text[] := '{}';
BEGIN
	IF NOT ruststream.internal_owns_table(relation, caller) AND EXISTS (SELECT FROM pg_class AS c WHERE c.oid = relation) THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be owner of table %s', relation);
	END IF;
	FOR one IN SELECT s.* FROM ruststream.subscription AS s WHERE s.queue = relation ORDER BY s.name LOOP
		names := names || one.name;
		PERFORM ruststream.internal_forget(one.id);
	END LOOP;
	DELETE FROM ruststream.queue AS q WHERE q.relation = $1;
	RETURN names;
END $$;

-- Insert or replace a subscription, make its functions, and return it with its id.
CREATE FUNCTION ruststream.internal_store_subscription(subscription ruststream.subscription, caller ruststream.internal_role DEFAULT current_user)
RETURNS ruststream.subscription
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing ruststream.subscription;
BEGIN
	SELECT s.* INTO existing FROM ruststream.subscription AS s WHERE s.name = subscription.name FOR UPDATE;
	-- Any role can call this function with a forged row, so check both the OID and the name of the row's owner.
	-- The original database identifies the owner by OID, and a copy of the database identifies it by name.
	IF existing.id IS NOT NULL AND NOT ruststream.internal_may_manage(existing, caller)
		OR (subscription.owner, subscription.owner_name, subscription.database, subscription.catalog, subscription.system_identifier)
			IS DISTINCT FROM (existing.owner, existing.owner_name, existing.database, existing.catalog, existing.system_identifier)
		AND NOT EXISTS (SELECT FROM pg_roles AS r
			WHERE r.oid = subscription.owner AND r.rolname = subscription.owner_name AND pg_has_role(caller, r.oid, 'USAGE'))
	THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('must be a member of the owner of subscription "%s"', subscription.name);
	-- Check the caller's privileges on the tables, because a superuser may later act on them: unsubscribe
	-- drops the queue of an on_change subscription, and replacing this edition by the extension creates
	-- triggers on the source table.
	ELSIF (subscription.queue, subscription.source) IS DISTINCT FROM (existing.queue, existing.source)
		AND (has_table_privilege(caller, subscription.queue, 'SELECT') AND (subscription.source IS NULL
			OR ruststream.internal_owns_table(subscription.source, caller) AND ruststream.internal_owns_table(subscription.queue, caller))) IS NOT TRUE
	THEN
		RAISE insufficient_privilege USING MESSAGE = format('permission denied for the tables of subscription "%s"', subscription.name);
	END IF;
	subscription.id := coalesce(existing.id, nextval('ruststream.subscription_id'));
	IF existing.id IS NULL THEN
		INSERT INTO ruststream.subscription SELECT subscription.*;
	ELSE
		EXECUTE (SELECT format('UPDATE ruststream.subscription SET (%s) = (SELECT ($1).*) WHERE id = ($1).id',
				string_agg(quote_ident(a.attname), ', ' ORDER BY a.attnum))
			FROM pg_attribute AS a WHERE a.attrelid = 'ruststream.subscription'::regclass AND a.attnum > 0 AND NOT a.attisdropped)
			USING subscription;
	END IF;
	PERFORM ruststream.internal_generate(subscription, ruststream.internal_queue_of(subscription.queue));
	RETURN subscription;
END $$;

CREATE FUNCTION ruststream.internal_delete_subscription(name text, caller ruststream.internal_role DEFAULT current_user)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream.internal_forget((ruststream.internal_subscription_found(name, caller)).id);
END $$;

-- Delete a subscription with all its data.  This does not check the caller, so only the functions above may call it.
CREATE FUNCTION ruststream.internal_forget(id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	generated regprocedure;
BEGIN
	DELETE FROM ruststream.failure_history AS f WHERE f.subscription_id = $1;
	DELETE FROM ruststream.internal_counter AS c WHERE c.subscription_id = $1;
	DELETE FROM ruststream.subscription AS s WHERE s.id = $1;
	FOR generated IN SELECT p.oid FROM pg_proc AS p
		WHERE p.pronamespace = 'ruststream'::regnamespace AND p.proname ~ ('^internal_[a-z]+_' || id || '$')
	LOOP
		EXECUTE 'DROP FUNCTION ' || generated;
	END LOOP;
END $$;
