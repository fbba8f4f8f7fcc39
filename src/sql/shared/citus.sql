/*
 * Recognize the tables of Citus, and complete its commits in two phases.  Except is_decided and finish_prepared, these
 * functions also work in a database without Citus.
 */

/*
 * Return what Citus has made of a table, or NULL if it is an ordinary one.  Only the kind "distributed table", which
 * has one copy of each of its hash shards, can be a queue.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.citus_kind(relation regclass)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
		RETURN NULL;
	END IF;
	IF relation_is_a_known_shard(relation) THEN
		RETURN 'shard';
	ELSIF to_regclass('pg_catalog.pg_dist_schema') IS NOT NULL THEN
		-- Citus leaves a table local if a function creates it in such a schema.
		IF EXISTS (SELECT FROM pg_class AS c JOIN pg_dist_schema AS s ON s.schemaid = c.relnamespace
			WHERE c.oid = relation)
		THEN
			RETURN 'table in a distributed schema';
		END IF;
	END IF;
	RETURN CASE
			WHEN p.partmethod = 'h' AND p.repmodel = 's' THEN 'distributed table'
			WHEN p.partmethod = 'h' THEN 'table with replicated shards'
			WHEN p.partmethod <> 'n' THEN 'table that is not distributed by hash'
			WHEN p.repmodel = 't' THEN 'reference table'
			WHEN p.colocationid = 0 THEN 'managed local table'
			ELSE 'single-shard table'
		END
	FROM pg_dist_partition AS p
	WHERE p.logicalrelid = relation;
END $$;

-- Raise 0A000 for a table of Citus.  "role" says what the table was meant to be.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_citus(relation regclass, role text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kind pg_catalog.text := ruststream_internal.citus_kind(relation);
BEGIN
	IF kind IS NOT NULL THEN
		RAISE feature_not_supported USING
			MESSAGE = format('%s is a %s of Citus, which cannot be %s', relation, kind, role),
			HINT = 'Use an ordinary table that is not in a distributed schema, '
				'and has no foreign key to a reference table.';
	END IF;
END $$;

/*
 * Make Citus commit in two phases, if this transaction has written both here and on another node.  Citus does not count
 * writes to ordinary tables, so it would commit a single remote writer first, in one phase.
 *
 * An INSERT .. SELECT that Citus evaluates here switches to two phases, even without rows, and connects to no node.  It
 * names a table that this transaction has written, because planning it may run code of the table's owner.
 *
 * A function with force_delegation writes without such a lock here.  So if the role may have called one, the statement
 * names a table that the role owns or has used.  Planning that call locks some colocated table, which is trusted only
 * if it belongs to the function's owner.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.citus_fence()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	has_delegation boolean;
	callable pg_catalog.regprocedure;
	chosen pg_catalog.record;
BEGIN
	IF to_regclass('pg_catalog.pg_dist_partition') IS NULL THEN
		RETURN;
	ELSIF pg_current_xact_id_if_assigned() IS NULL OR (get_current_transaction_id()).transaction_number = 0 THEN
		RETURN;
	END IF;
	SELECT count(*) > 0, min(f.objid) FILTER (WHERE has_function_privilege(f.objid, 'EXECUTE'))
		INTO has_delegation, callable FROM pg_dist_object AS f WHERE f.force_delegation;
	SELECT p.logicalrelid AS relation, a.attname, l.is_written,
			has_column_privilege(a.attrelid, a.attnum, 'INSERT')
				AND has_schema_privilege(c.relnamespace, 'USAGE') AS is_allowed
		INTO chosen
		FROM (SELECT l.relation, l.mode = 'RowExclusiveLock' FROM pg_locks AS l
				WHERE l.pid = pg_backend_pid() AND (l.mode = 'RowExclusiveLock' OR has_delegation)
				UNION ALL
				SELECT c.oid, false FROM pg_dist_partition AS p JOIN pg_class AS c ON c.oid = p.logicalrelid
				WHERE has_delegation AND pg_get_userbyid(c.relowner) = current_user
			) AS l (relation, is_written)
			JOIN pg_dist_partition AS p ON p.logicalrelid = l.relation JOIN pg_class AS c ON c.oid = l.relation
			JOIN pg_attribute AS a
				ON a.attrelid = l.relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
		WHERE (p.partkey IS NULL OR a.attname = column_to_column_name(p.logicalrelid, p.partkey))
			AND (l.is_written OR pg_get_userbyid(c.relowner) = current_user OR NOT EXISTS (
				SELECT FROM pg_dist_object AS f JOIN pg_proc AS r ON r.oid = f.objid
				WHERE f.force_delegation AND f.colocationid = p.colocationid AND r.proowner <> c.relowner))
		ORDER BY is_allowed DESC, l.is_written DESC, p.partmethod, p.logicalrelid, a.attnum LIMIT 1;
	IF chosen.is_allowed THEN
		EXECUTE format('INSERT INTO %s (%I) OVERRIDING SYSTEM VALUE SELECT NULL WHERE false',
			chosen.relation, chosen.attname);
	ELSIF chosen.is_written THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('the write to table %s cannot be committed atomically', chosen.relation),
			DETAIL = 'To make Citus use two phases, ruststream runs an INSERT without rows on that table.',
			HINT = format('Run GRANT INSERT (%I) ON %s TO %I, and grant USAGE on its schema.',
				chosen.attname, chosen.relation, current_user);
	ELSIF callable IS NOT NULL THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('a call of function %s cannot be committed atomically', callable),
			DETAIL = 'The function has force_delegation, so it may have written to another node. To make Citus use two '
				'phases, ruststream runs an INSERT without rows on a distributed table.',
			HINT = format('Make role %I the owner of a distributed table, which can be empty. '
				'If the role never calls the function, revoke its privilege to execute it.', current_user);
	END IF;
END $$;

/*
 * Return true if the outcome of a transaction that this server has prepared on a node is final.  Before Citus prepares,
 * it inserts a record into pg_dist_transaction, and holds that table's lock until the local transaction ends.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_decided(gid text)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN NOT EXISTS (SELECT FROM pg_locks AS l
		WHERE l.pid::text = split_part(gid, '_', 3) AND l.relation = 'pg_dist_transaction'::regclass);
END $$;

/*
 * Commit or roll back a prepared transaction, as the record of Citus says, and log the node's answer.  Only a snapshot
 * that is taken after is_decided shows the outcome, so call this at READ COMMITTED.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.finish_prepared(host text, port integer, gid text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	command pg_catalog.text := format('%s PREPARED %L', CASE
		WHEN EXISTS (SELECT FROM pg_dist_transaction AS t WHERE t.gid = $3) THEN 'COMMIT' ELSE 'ROLLBACK' END, gid);
	answer pg_catalog.text;
BEGIN
	SELECT r.result INTO answer FROM master_run_on_worker(ARRAY[host], ARRAY[port], ARRAY[command], false) AS r;
	RAISE LOG 'ruststream sent % to node %:%: %', command, host, port, answer
		USING DETAIL = 'Citus does not recover that transaction while a running one has the same number.';
END $$;
