/*
 * The view ruststream.sources.
 */

/*
 * Return the statement that creates an index for a key, or NULL if an index begins with one of its columns.
 * A small table needs none.  The limits are those of rs_is_small_table, but the sizes come from the catalog, because
 * this function must not wait for a lock.
 *
 * The index must refuse no row, and the user's own queries must be able to use it.  So it is a B-tree on the columns
 * of limited length.  If there are none, it has one column.  SP-GiST is then better than a hash index, which is slow
 * with many duplicates, but it only compares the bytes of texts.  If neither takes the type, the result is NULL too.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.missing_index(relation regclass, key name[])
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
WITH part AS (
	SELECT k.n, quote_ident(k.name) AS name, CASE
		-- An entry has room for 600 characters of four bytes, or for four numbers of the largest precision.
		WHEN a.attlen > 0 OR b.type = 'numeric'::regtype AND b.typmod > 0 AND cardinality(key) <= 4
			OR b.type IN ('varchar'::regtype, 'bpchar'::regtype)
				AND b.typmod BETWEEN 0 AND 600 / nullif(cardinality(key), 0)
			THEN 'btree'
		WHEN b.type IN ('text'::regtype, 'varchar'::regtype)
			AND (SELECT l.collisdeterministic FROM pg_collation AS l WHERE l.oid = a.attcollation) THEN 'spgist'
		WHEN EXISTS (SELECT FROM pg_opclass AS o JOIN pg_am AS m ON m.oid = o.opcmethod
			WHERE m.amname = 'hash' AND o.opcdefault AND o.opcintype IN (b.type, t.typelem)) THEN 'hash' END AS method
	FROM unnest(key) WITH ORDINALITY AS k (name, n)
	JOIN pg_attribute AS a ON a.attrelid = relation AND a.attname = k.name
	JOIN pg_type AS t ON t.oid = a.atttypid,
	LATERAL (SELECT coalesce(nullif(t.typbasetype, 0), t.oid), greatest(a.atttypmod, t.typtypmod)) AS b (type, typmod))
SELECT format('CREATE INDEX %sON %s ', CASE WHEN c.oid = relation OR NOT c.relispartition THEN 'CONCURRENTLY ' END,
	relation) || coalesce(
		(SELECT '(' || string_agg(p.name, ', ' ORDER BY p.n) || ')' FROM part AS p WHERE p.method = 'btree'),
		(SELECT format('USING %s (%s)', p.method, p.name) FROM part AS p WHERE p.method <> 'btree'
			ORDER BY p.n LIMIT 1))
FROM pg_class AS c
WHERE c.oid = ANY (ruststream_internal.tree(relation)) AND c.relkind = 'r' AND NOT EXISTS (
	SELECT FROM pg_index AS i JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
	WHERE i.indrelid = c.oid AND i.indisvalid AND i.indpred IS NULL AND a.attname = ANY (key))
	AND NOT (
		SELECT sum(greatest(p.reltuples, 0)) BETWEEN 1 AND 500 AND sum(p.relpages) <= 10
			AND bool_or(EXISTS (SELECT FROM pg_stats AS s WHERE s.schemaname = n.nspname AND s.tablename = p.relname))
		FROM pg_class AS p JOIN pg_namespace AS n ON n.oid = p.relnamespace
		WHERE p.oid = ANY (ruststream_internal.tree(relation)) AND p.relkind = 'r')
LIMIT 1;
$$;

-- Return the current names of the columns that a source watches, or NULL for all.
CREATE OR REPLACE FUNCTION ruststream_internal.watched(s ruststream_internal.source)
RETURNS name[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY(
	SELECT a.attname FROM pg_attribute AS a
	WHERE a.attrelid = s.relation AND a.attname = ANY (s.watched) ORDER BY a.attnum)
WHERE s.watched IS NOT NULL;
$$;

/*
 * Return a column of ruststream.explain for a source of a derived table.  The source 0 stands for periodic refreshes.
 * This analyzes the view as its owner, and returns NULL unless the caller is a member of that role.  COST lets the
 * planner check the other conditions of a query first.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.advice(subscription_id integer, source oid, column_name text)
RETURNS text
LANGUAGE c STABLE STRICT COST 100
AS 'MODULE_PATHNAME', 'rs_sql_advice';

/*
 * One row per table that a subscription follows.  Only members of its owner see a key_query, which may contain values.
 * The advice is outside the UNION and its OFFSET, so that the planner can omit it for unwanted rows and columns.
 */
CREATE OR REPLACE VIEW ruststream.sources WITH (security_barrier) AS
SELECT o.subscription, o.source, o.columns, o.key, o.key_query,
	CASE WHEN o.key IS NOT NULL THEN ruststream_internal.missing_index(o.source, o.key)
		ELSE ruststream_internal.advice(o.derived_id, coalesce(o.source, 0), 'missing_index') END AS missing_index,
	nullif(concat_ws(' ', ruststream_internal.advice(o.derived_id, coalesce(o.source, 0), 'note'), o.note), '') AS note,
	o.target, o.key_columns,
	ruststream_internal.advice(o.derived_id, coalesce(o.source, 0), 'method') AS method,
	ruststream_internal.advice(o.derived_id, coalesce(o.source, 0), 'relative_cost')::real AS relative_cost
FROM (
	SELECT v.name AS subscription, s.relation AS source, ruststream_internal.watched(s) AS columns,
		CASE WHEN s.key_query IS NULL AND NOT s.is_traced THEN s.recorded END AS key,
		CASE WHEN v.is_member THEN s.key_query END AS key_query,
		(SELECT 'The partial aggregates are not in use after an error: ' || p.partial_error || '.'
			FROM ruststream_internal.progress AS p
			WHERE p.subscription_id = v.id AND d.has_deltas AND v.is_member) AS note,
		d.target, d.key AS key_columns, d.subscription_id AS derived_id
	FROM ruststream_internal.visible_subscription AS v JOIN ruststream_internal.source AS s ON s.subscription_id = v.id
		LEFT JOIN ruststream_internal.derived AS d ON d.subscription_id = v.id
	UNION ALL
	SELECT v.name, NULL, NULL, NULL, NULL, NULL, d.target, d.key, d.subscription_id
	FROM ruststream_internal.visible_subscription AS v JOIN ruststream_internal.derived AS d ON d.subscription_id = v.id
	WHERE d.is_periodic
	OFFSET 0) AS o;

-- The definition of each target whose subscription the user may see, for the console.
CREATE OR REPLACE VIEW ruststream_internal.visible_target WITH (security_barrier) AS
SELECT v.name AS subscription, d.target, d.view, d.key, d.target_lag, d.refresh_interval
FROM ruststream_internal.visible_subscription AS v JOIN ruststream_internal.derived AS d ON d.subscription_id = v.id;
