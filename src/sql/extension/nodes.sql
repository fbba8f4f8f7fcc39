/*
 * Bring the definitions of distributed queues from the coordinator of Citus to all nodes.
 *
 * Our tables contain OIDs, so Citus cannot share them.  A trigger on the coordinator translates their rows into
 * node_definition, which is a reference table.  So a change reaches all nodes or none, and Citus copies the table to a
 * new node.  On each node, follow_coordinator() translates the rows back.
 *
 * A trigger on the node calls that function, so a pause takes effect with its commit.  But that trigger runs in a
 * connection of the extension's owner, which does not see objects that the same transaction has created in the user's
 * connection.  So the node's supervisor calls the function again.  That also serves a new node, because copying a shard
 * fires no trigger.
 */

CREATE OR REPLACE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.sent_definition
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();

-- Return true on a server of Citus that is not the coordinator.  Needs Citus.
CREATE OR REPLACE FUNCTION ruststream_internal.is_node()
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN groupid <> 0 FROM pg_dist_local_group;
END $$;

/* ---------------------------------------------------------- the coordinator */

-- Identify a table for all nodes.  The id of a shard survives a rename, and the name survives the split of a shard.
CREATE OR REPLACE FUNCTION ruststream_internal.table_for_nodes(relation regclass)
RETURNS jsonb
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN jsonb_build_object('name', relation, 'shard', jsonb_build_object('id', max(s.shardid),
		'owner', (SELECT pg_get_userbyid(c.relowner) FROM pg_class AS c WHERE c.oid = relation)))
	FROM pg_dist_shard AS s WHERE s.logicalrelid = relation;
END $$;

-- Return the rows that node_definition should have for a queue.  A copied subscription has to wait for resume.
CREATE OR REPLACE FUNCTION ruststream_internal.definitions_for_nodes(shell regclass)
RETURNS TABLE (name text, definition jsonb)
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = iso_8601
SET quote_all_identifiers = off
AS $$
SELECT '', to_jsonb(q) || jsonb_build_object('relation', ruststream_internal.table_for_nodes(shell))
FROM ruststream_internal.queue AS q WHERE q.relation = shell
UNION ALL
SELECT s.name, to_jsonb(s) - '{id, queue, handler_oid, quarantined}'::text[]
	|| jsonb_build_object(
		'handler',
			coalesce((SELECT p.oid::regprocedure::text FROM pg_proc AS p WHERE p.oid = s.handler_oid), s.handler),
		'handler_owner', (SELECT r.rolname FROM pg_roles AS r WHERE r.oid = s.handler_owner),
		'owner', pg_get_userbyid(s.owner))
FROM ruststream_internal.subscription AS s, pg_database AS d, pg_control_system() AS c
WHERE s.queue = shell AND d.datname = current_database()
	AND (s.database, s.catalog, s.system_identifier) = (d.oid, s.tableoid, c.system_identifier);
$$;

/*
 * Store the definition of a subscription, or of the queue if the name is empty.  The caller has locked its row.  If
 * nothing has changed, write nothing, because a write needs all nodes.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.send_definition(shell regclass, subscription text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET citus.enable_unsafe_triggers = on
AS $$
DECLARE
	wanted pg_catalog.jsonb := (
		SELECT w.definition FROM ruststream_internal.definitions_for_nodes(shell) AS w WHERE w.name = subscription);
	key pg_catalog.oid := shell;
BEGIN
	IF wanted IS NULL OR EXISTS (SELECT FROM ruststream_internal.sent_definition AS d
		WHERE d.queue = shell AND d.name = subscription AND d.definition = wanted)
	THEN
		RETURN;
	ELSIF ruststream_internal.citus_kind('ruststream_internal.node_definition') IS NULL THEN
		PERFORM create_reference_table('ruststream_internal.node_definition');
	END IF;
	INSERT INTO ruststream_internal.sent_definition (queue, name, definition) VALUES (key, subscription, wanted)
		ON CONFLICT (queue, name) DO UPDATE SET definition = excluded.definition;
	INSERT INTO ruststream_internal.node_definition (queue, name, definition) VALUES (key, subscription, wanted)
		ON CONFLICT (queue, name) DO UPDATE SET definition = excluded.definition;
END $$;

-- Return true if the nodes know a queue or a subscription.  They do not if the table was distributed after it was
-- attached.
CREATE OR REPLACE FUNCTION ruststream_internal.is_on_nodes(shell oid, subscription text)
RETURNS boolean
LANGUAGE sql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (SELECT FROM ruststream_internal.sent_definition AS d WHERE d.queue = shell AND d.name = subscription);
$$;

-- Row trigger on ruststream_internal.queue and ruststream_internal.subscription: pass a change on to the nodes.
CREATE OR REPLACE FUNCTION ruststream_internal.tell_nodes()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	changed pg_catalog.jsonb := to_jsonb(coalesce(NEW, OLD));
	subscription pg_catalog.text := coalesce(changed ->> 'name', '');
	-- A cast would fail for a dropped table.
	shell pg_catalog.oid := regclassin(textout(coalesce(changed ->> 'relation', changed ->> 'queue')));
BEGIN
	-- A worker that quarantines a row must not need other nodes.
	IF shell IS NULL OR ruststream_internal.is_node()
		OR to_jsonb(OLD) - 'quarantined' = to_jsonb(NEW) - 'quarantined' AND to_jsonb(OLD) <> to_jsonb(NEW)
	THEN
		NULL;
	ELSIF TG_OP = 'DELETE' THEN
		DELETE FROM ruststream_internal.sent_definition AS d WHERE d.queue = shell AND d.name = subscription;
		IF FOUND THEN
			DELETE FROM ruststream_internal.node_definition AS d WHERE d.queue = shell AND d.name = subscription;
		END IF;
	ELSIF ruststream_internal.citus_kind(shell) = 'distributed table' THEN
		PERFORM ruststream_internal.send_definition(shell, subscription);
		-- The table may have had subscriptions before it was distributed.
		PERFORM ruststream_internal.send_definition(shell, s.name)
		FROM (SELECT o.name FROM ruststream_internal.subscription AS o
			WHERE o.queue = shell AND subscription = '' ORDER BY o.id FOR UPDATE) AS s;
	END IF;
	RETURN NULL;
EXCEPTION
	WHEN active_sql_transaction THEN
		RAISE active_sql_transaction USING
			MESSAGE = format('the definitions of distributed queue %s cannot change in this transaction',
				shell::regclass),
			DETAIL = format('They are in a reference table of the extension''s owner. Citus reports: %s.', SQLERRM),
			HINT = 'Use a separate transaction, in which you change no reference table.';
	WHEN connection_failure THEN
		RAISE connection_failure USING
			MESSAGE = format('the definitions of distributed queue %s cannot change while a node is unreachable',
				shell::regclass),
			DETAIL = format('A change must reach all nodes. Citus reports: %s', SQLERRM),
			HINT = 'Start the node. To stop all deliveries meanwhile, set ruststream.workers = off on the other nodes.';
END $$;

CREATE OR REPLACE TRIGGER tell_nodes AFTER INSERT OR UPDATE OR DELETE ON ruststream_internal.queue FOR EACH ROW
	WHEN (pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL)
	EXECUTE FUNCTION ruststream_internal.tell_nodes();
CREATE OR REPLACE TRIGGER tell_nodes AFTER INSERT OR UPDATE OR DELETE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL)
	EXECUTE FUNCTION ruststream_internal.tell_nodes();
ALTER TABLE ruststream_internal.queue ENABLE ALWAYS TRIGGER tell_nodes;
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER tell_nodes;

-- Send the definitions again in which a name has changed.
CREATE OR REPLACE FUNCTION ruststream_internal.send_names()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	sent pg_catalog.record;
BEGIN
	FOR sent IN SELECT * FROM ruststream_internal.sent_definition ORDER BY queue, name LOOP
		-- Ignore new shard ids, so that the DDL of other tables never has to write.  Ignore new columns too, because
		-- an update adds them here before the nodes have them.
		CONTINUE WHEN NOT EXISTS (SELECT FROM ruststream_internal.definitions_for_nodes(sent.queue) AS w
			WHERE w.name = sent.name
				AND (sent.definition #- '{relation, shard}') || (w.definition #- '{relation, shard}')
					<> (w.definition #- '{relation, shard}') || (sent.definition #- '{relation, shard}'));
		UPDATE ruststream_internal.queue SET fifo = fifo WHERE relation = sent.queue AND sent.name = '';
		UPDATE ruststream_internal.subscription SET paused = paused WHERE name = sent.name;
	END LOOP;
END $$;

/* ---------------------------------------------------------------- the nodes */

/*
 * Return the table that table_for_nodes has identified, or NULL if it is not visible yet.  Shard ids increase, so an
 * older table that still has the name is not taken for it.  After a split, any role can give the free id to a table of
 * its own.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.table_on_node(identity jsonb)
RETURNS regclass
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	shard bigint := identity #>> '{shard, id}';
BEGIN
	RETURN s.logicalrelid FROM pg_dist_shard AS s JOIN pg_class AS c ON c.oid = s.logicalrelid
	WHERE s.shardid = shard AND pg_get_userbyid(c.relowner) = identity #>> '{shard, owner}'
		OR s.shardid >= shard AND s.logicalrelid = to_regclass(identity ->> 'name')
	ORDER BY s.shardid LIMIT 1;
END $$;

-- Return true if a node has a queue for itself, and not from the coordinator.  NULL, for no queue, is local too.
CREATE OR REPLACE FUNCTION ruststream_internal.is_local_queue(relation regclass)
RETURNS boolean
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT relation IS NULL OR EXISTS (SELECT FROM pg_class WHERE oid = relation)
	AND ruststream_internal.citus_kind(relation) IS DISTINCT FROM 'distributed table';
$$;

-- Make a row of one of our tables contain the wanted values.  A new row also gets the initial values.
CREATE OR REPLACE FUNCTION ruststream_internal.store_on_node(catalog regclass, key name, wanted jsonb, initial jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	EXECUTE format('INSERT INTO %1$s (%4$s) SELECT %4$s FROM jsonb_populate_record(NULL::%1$s, $1) '
			'ON CONFLICT (%2$I) DO UPDATE SET %3$s',
		catalog, key,
		(SELECT string_agg(format('%1$I = excluded.%1$I', k), ', ') FROM jsonb_object_keys(wanted) AS k),
		(SELECT string_agg(quote_ident(a.attname), ', ') FROM pg_attribute AS a
			WHERE a.attrelid = catalog AND a.attnum > 0 AND NOT a.attisdropped))
	USING initial || wanted;
END $$;

-- Return the columns of a subscription that show that it was made in this database.
CREATE OR REPLACE FUNCTION ruststream_internal.made_here()
RETURNS jsonb
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT jsonb_build_object('database', d.oid, 'catalog', 'ruststream_internal.subscription'::regclass::oid,
	'system_identifier', c.system_identifier)
FROM pg_database AS d, pg_control_system() AS c WHERE d.datname = current_database();
$$;

/*
 * Make this node's rows for distributed queues equal to the definitions in its shard of node_definition.  Without a
 * shard, delete these rows.  Return false if a table or a role is not visible yet.  The caller has locked the shard.
 *
 * No statement runs needlessly, because each one wakes the supervisor.  The replication role turns off the trigger
 * keep_to_coordinator.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_coordinator(shard regclass)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = iso_8601
SET session_replication_role = replica
AS $$
DECLARE
	-- No function or table has this OID.  So workers find the handler by name, and check its owner (check_successor).
	missing CONSTANT pg_catalog.oid := 1;
	is_complete boolean := true;
	queues pg_catalog.regclass[] := '{}';
	names pg_catalog.text[] := '{}';
	wanted pg_catalog.jsonb;
	d pg_catalog.record;
BEGIN
	IF shard IS NOT NULL THEN
		FOR d IN EXECUTE format(
			'SELECT d.name, d.definition, ruststream_internal.table_on_node(q.definition -> ''relation'') AS shell '
			'FROM %1$s AS d JOIN %1$s AS q ON q.queue = d.queue AND q.name = '''' ORDER BY d.name', shard)
		LOOP
			IF d.shell IS NULL THEN
				is_complete := false;
			ELSIF d.name = '' THEN
				queues := queues || d.shell;
				-- Keep the result of number_columns_on_node until the coordinator has attached other columns.
				wanted := d.definition || jsonb_build_object('relation', d.shell, 'column_numbers', coalesce(
					(SELECT q.column_numbers FROM ruststream_internal.queue AS q WHERE q.relation = d.shell
						AND q.column_numbers -> 'coordinator' = d.definition -> 'column_numbers'),
					jsonb_build_object('coordinator', d.definition -> 'column_numbers')));
				IF NOT EXISTS (SELECT FROM ruststream_internal.queue AS q
					WHERE q.relation = d.shell AND to_jsonb(q) = wanted)
				THEN
					PERFORM ruststream_internal.store_on_node('ruststream_internal.queue', 'relation', wanted, '{}');
				END IF;
			ELSIF EXISTS (SELECT FROM ruststream_internal.subscription AS s
				WHERE s.name = d.name AND ruststream_internal.is_local_queue(s.queue))
			THEN
				RAISE WARNING 'subscription "%" of the coordinator cannot work on this node', d.name
					USING DETAIL = 'This node has its own subscription with that name.',
						HINT = 'Unsubscribe one of them.';
			ELSE
				names := names || d.name;
				wanted := d.definition - '{database, catalog, system_identifier}'::text[] || jsonb_build_object(
					'queue', d.shell, 'handler_oid', missing,
					'owner', coalesce(to_regrole(quote_ident(d.definition ->> 'owner'))::oid, missing)::regrole,
					'handler_owner', coalesce(to_regrole(quote_ident(d.definition ->> 'handler_owner'))::oid, missing));
				is_complete := is_complete
					AND missing::text NOT IN (wanted ->> 'owner', wanted ->> 'handler_owner');
				IF NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s
					WHERE s.name = d.name AND to_jsonb(s) @> wanted)
				THEN
					PERFORM ruststream_internal.store_on_node('ruststream_internal.subscription', 'name', wanted,
						ruststream_internal.made_here()
							|| jsonb_build_object('id', ruststream_internal.next_id()));
				END IF;
			END IF;
		END LOOP;
	END IF;

	FOR d IN SELECT s.id FROM ruststream_internal.subscription AS s
		WHERE s.name <> ALL (names) AND NOT ruststream_internal.is_local_queue(s.queue)
	LOOP
		DELETE FROM ruststream_internal.failure_history WHERE subscription_id = d.id;
		DELETE FROM ruststream_internal.subscription WHERE id = d.id;
	END LOOP;
	FOR d IN SELECT q.relation FROM ruststream_internal.queue AS q
		WHERE q.relation <> ALL (queues) AND NOT ruststream_internal.is_local_queue(q.relation)
	LOOP
		DELETE FROM ruststream_internal.queue WHERE relation = d.relation;
	END LOOP;
	RETURN is_complete;
END $$;

/*
 * Store this node's column numbers for the distributed queues that lack them, so that its workers notice a replaced
 * column.  Return false if a table is locked.  Only the supervisor calls this, because the trigger would not see the
 * columns that its own transaction has added.
 *
 * A node leaves out the columns that were dropped before it got the table, so its numbers can be lower than those of
 * the coordinator.  A higher number belongs to a column that has already replaced the attached one, so do not store it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.number_columns_on_node()
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET session_replication_role = replica
AS $$
DECLARE
	q ruststream_internal.queue;
	numbers pg_catalog.jsonb;
	is_complete boolean := true;
BEGIN
	FOR q IN SELECT * FROM ruststream_internal.queue AS o WHERE o.column_numbers ? 'coordinator'
		AND o.column_numbers -> 'origin' IS DISTINCT FROM ruststream_internal.column_numbers(o) -> 'origin'
	LOOP
		-- The connection of a migration may commit after that of the trigger.  Do not wait for it: DDL may need the
		-- shard that our caller has locked, and Citus would cancel it as a deadlock.  LOCK NOWAIT would need all nodes.
		IF EXISTS (SELECT FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
			WHERE d.datname = current_database() AND l.locktype = 'relation' AND l.relation = q.relation
				AND l.mode = 'AccessExclusiveLock' AND l.granted)
		THEN
			is_complete := false;
			CONTINUE;
		END IF;
		numbers := ruststream_internal.column_numbers(q);
		-- While a column is missing, its number is unknown, and the subscriptions are broken anyway.
		CONTINUE WHEN EXISTS (SELECT FROM jsonb_each(numbers) AS n
			WHERE n.value = 'null' AND to_jsonb(q) ->> n.key IS NOT NULL);
		SELECT numbers || jsonb_object_agg(n.key, least(n.value, q.column_numbers -> 'coordinator' -> n.key))
			INTO numbers FROM jsonb_each(numbers - 'origin') AS n;
		UPDATE ruststream_internal.queue SET column_numbers = column_numbers || numbers WHERE relation = q.relation;
	END LOOP;
	RETURN is_complete;
END $$;

-- Reset a subscription's score and its counts of crashes on this server.
CREATE OR REPLACE FUNCTION ruststream_internal.reset_failures(subscription_id integer)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_reset_failures';

-- Row trigger on each shard of node_definition: apply a change in the transaction that makes it.
CREATE OR REPLACE FUNCTION ruststream_internal.definition_changed()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET session_replication_role = replica
AS $$
BEGIN
	IF NOT ruststream_internal.is_node() THEN
		RETURN NULL;
	ELSIF TG_OP = 'INSERT' AND EXISTS (SELECT FROM ruststream_internal.subscription AS s
		WHERE s.name = NEW.name AND ruststream_internal.is_local_queue(s.queue))
	THEN
		RAISE duplicate_object USING
			MESSAGE = format('subscription "%s" already exists on a node, for a queue of that node', NEW.name),
			HINT = 'Choose another name, or unsubscribe on that node first.';
	END IF;
	PERFORM ruststream_internal.follow_coordinator(TG_RELID);
	IF NEW.resumes > OLD.resumes THEN
		UPDATE ruststream_internal.subscription AS s SET quarantined = NULL
		WHERE s.name = NEW.name AND NOT ruststream_internal.is_local_queue(s.queue);
		PERFORM ruststream_internal.reset_failures(s.id)
		FROM ruststream_internal.subscription AS s WHERE s.name = NEW.name;
	END IF;
	-- If the whole cluster is a copy, the command that starts a subscription on the coordinator starts it here too.
	IF NEW.resumes > OLD.resumes OR NEW.definition -> 'system_identifier' <> OLD.definition -> 'system_identifier' THEN
		UPDATE ruststream_internal.subscription AS s SET (database, catalog, system_identifier) =
			(SELECT h.database, h.catalog, h.system_identifier
				FROM jsonb_populate_record(s, ruststream_internal.made_here()) AS h)
		WHERE s.name = NEW.name AND NOT ruststream_internal.is_local_queue(s.queue);
	END IF;
	RETURN NULL;
END $$;

-- Citus refuses a new trigger on a reference table, so an update keeps these.
DO $$
BEGIN
	IF EXISTS (SELECT FROM pg_trigger AS t WHERE t.tgrelid = 'ruststream_internal.node_definition'::regclass) THEN
		RETURN;
	END IF;
	CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.node_definition
		FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
	CREATE TRIGGER apply AFTER INSERT OR UPDATE OR DELETE ON ruststream_internal.node_definition
		FOR EACH ROW EXECUTE FUNCTION ruststream_internal.definition_changed();
	ALTER TABLE ruststream_internal.node_definition ENABLE ALWAYS TRIGGER changed;
END $$;

/*
 * The supervisor's call of follow_coordinator.  Return the milliseconds until its next call.  It must call regularly,
 * because nothing tells it that Citus has made this server a node, or has copied the definitions to it.  The
 * coordinator needs the regular calls for recover_prepared.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.supervise_node()
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '100 ms'
AS $$
DECLARE
	definitions CONSTANT pg_catalog.regclass := 'ruststream_internal.node_definition';
	shard pg_catalog.regclass;
	is_complete boolean;
BEGIN
	IF NOT ruststream_internal.is_node() THEN
		RETURN 10000;
	END IF;
	shard := to_regclass(shard_name(definitions, s.shardid))
	FROM pg_dist_shard AS s JOIN pg_dist_placement USING (shardid) JOIN pg_dist_local_group USING (groupid)
	WHERE s.logicalrelid = definitions;
	IF shard IS NOT NULL THEN
		SET LOCAL citus.enable_manual_changes_to_shards = on;
		EXECUTE format('LOCK TABLE %s IN SHARE MODE', shard);
	END IF;
	is_complete := ruststream_internal.follow_coordinator(shard);
	RETURN CASE WHEN ruststream_internal.number_columns_on_node() AND is_complete
			AND (shard IS NOT NULL OR ruststream_internal.citus_kind(definitions) IS NULL)
		THEN 10000 ELSE 500 END;
EXCEPTION
	WHEN lock_not_available THEN
		RETURN 500;
END $$;

/*
 * Return true if this server is a node, and has a queue from the coordinator.  Of a dropped table, assume so if Citus
 * dropped it.
 *
 * Citus repeats DROP TABLE and REASSIGN OWNED on the nodes, where they must not lock the rows of such a queue.  The
 * coordinator's change arrives in another connection of the same transaction, which would wait for these rows forever.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_from_coordinator(queue regclass)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
		RETURN false;
	END IF;
	RETURN ruststream_internal.is_node() AND NOT ruststream_internal.is_local_queue(queue)
		AND (EXISTS (SELECT FROM pg_class WHERE oid = queue)
			OR starts_with(current_setting('application_name'), 'citus_internal'));
END $$;

-- Row trigger on ruststream_internal.queue and ruststream_internal.subscription: on a node, refuse to change what the
-- coordinator has defined.
CREATE OR REPLACE FUNCTION ruststream_internal.keep_to_coordinator()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	changed pg_catalog.jsonb := to_jsonb(coalesce(NEW, OLD));
	shell pg_catalog.regclass := regclassin(textout(coalesce(changed ->> 'relation', changed ->> 'queue')));
BEGIN
	-- Workers may quarantine rows.
	IF NOT ruststream_internal.is_from_coordinator(shell)
		OR to_jsonb(OLD) - 'quarantined' = to_jsonb(NEW) - 'quarantined'
			AND jsonb_typeof(changed -> 'quarantined') = 'array'
	THEN
		RETURN coalesce(NEW, OLD);
	END IF;
	RAISE feature_not_supported USING
		MESSAGE = format('distributed queue %s and its subscriptions cannot be changed on a node', shell),
		HINT = 'Connect to the coordinator. To stop the workers of one node, set ruststream.workers = off there.';
END $$;

CREATE OR REPLACE TRIGGER keep_to_coordinator BEFORE INSERT OR UPDATE OR DELETE ON ruststream_internal.queue
	FOR EACH ROW WHEN (pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL)
	EXECUTE FUNCTION ruststream_internal.keep_to_coordinator();
CREATE OR REPLACE TRIGGER keep_to_coordinator BEFORE INSERT OR UPDATE OR DELETE ON ruststream_internal.subscription
	FOR EACH ROW WHEN (pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL)
	EXECUTE FUNCTION ruststream_internal.keep_to_coordinator();

/* ------------------------------------------------------------- create_queue */

-- Return the column by which a table is distributed.
CREATE OR REPLACE FUNCTION ruststream_internal.distribution_column(relation regclass)
RETURNS name
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.citus_kind(relation) IS DISTINCT FROM 'distributed table' THEN
		RAISE feature_not_supported USING MESSAGE = format('%s is not a distributed table of Citus', relation),
			HINT = 'Distribute it with create_distributed_table, or leave out colocate_with.';
	END IF;
	RETURN column_to_column_name(p.logicalrelid, p.partkey) FROM pg_dist_partition AS p WHERE p.logicalrelid = relation;
END $$;

-- Distribute a new table beside another one.  Of an existing table, only check that it is distributed in that way.
CREATE OR REPLACE FUNCTION ruststream_internal.colocate(queue regclass, is_new boolean, by_column name, other regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF is_new THEN
		-- If the shards have long names, their array types compete for one truncated name, and parallel connections
		-- deadlock.
		PERFORM set_config('citus.multi_shard_modify_mode', 'sequential', true)
		FROM pg_class AS c WHERE c.oid = queue AND octet_length(c.relname) > 50;
		PERFORM create_distributed_table(queue, by_column, colocate_with => other::text);
	ELSIF NOT EXISTS (SELECT FROM pg_dist_partition AS q JOIN pg_dist_partition AS o USING (colocationid)
		WHERE q.logicalrelid = queue AND o.logicalrelid = other AND column_to_column_name(queue, q.partkey) = by_column)
	THEN
		RAISE duplicate_table USING
			MESSAGE = format('table %s already exists, but is not distributed by "%s" beside %s',
				queue, by_column, other),
			HINT = 'Pass the arguments that created the table, or use ruststream.attach_queue.';
	END IF;
END $$;
