/*
 * Check the plans of a derived table, choose its statements, and tell the user what is slow.
 *
 * The scans and the join order of a plan depend on today's sizes, but its conditions do not.  So we take only the
 * conditions from a plan, and follow them from the key to each table.  The catalog says if an index serves that step.
 */

-- Return the plan of a query in the given search path.
CREATE OR REPLACE FUNCTION ruststream_internal.query_plan(path text, query text)
RETURNS jsonb
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
SET max_parallel_workers_per_gather = 0
AS $$
SELECT ruststream_internal.probe(path, 'EXPLAIN (VERBOSE, FORMAT JSON) ' || query)::jsonb -> 0 -> 'Plan';
$$;

-- Return a plan that has each condition in a scan or a nested loop, and uses any index that fits.
CREATE OR REPLACE FUNCTION ruststream_internal.lookup_plan(path text, query text)
RETURNS jsonb
LANGUAGE sql
SET enable_seqscan = off
SET enable_indexonlyscan = off
SET enable_hashjoin = off
SET enable_mergejoin = off
SET enable_hashagg = off
SET enable_sort = off
AS $$
SELECT ruststream_internal.query_plan(path, query);
$$;

-- Return the comparisons that a condition of a plan combines with AND, each in both directions.
CREATE OR REPLACE FUNCTION ruststream_internal.comparisons(condition text)
RETURNS TABLE (term text, is_equality boolean, other text)
LANGUAGE plpgsql IMMUTABLE ROWS 2
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	words pg_catalog.text[] := '{""}';
	depth integer := 0;
	token pg_catalog.text;
BEGIN
	FOR token IN SELECT m[1] FROM regexp_matches(substring(condition FROM '^[(](.*)[)]$'), '''[^'']*''|"[^"]*"|[() ]|[^''"() ]+', 'g') AS m LOOP
		depth := depth + (token = '(')::integer - (token = ')')::integer;
		IF token = ' ' AND depth = 0 THEN
			words := words || ''::text;
		ELSE
			words[cardinality(words)] := words[cardinality(words)] || token;
		END IF;
	END LOOP;
	IF 'AND' = ANY (words) THEN
		RETURN QUERY SELECT c.* FROM unnest(words) AS w, ruststream_internal.comparisons(w) AS c;
	ELSE
		RETURN QUERY SELECT array_to_string(s.one, ' '), w.word ~ '^(=|OPERATOR.*[.]=[)])$', array_to_string(s.two, ' ')
			FROM unnest(words) WITH ORDINALITY AS w (word, n), LATERAL (VALUES (words[:n - 1], words[n + 1:]), (words[n + 1:], words[:n - 1])) AS s (one, two)
			WHERE w.word ~ '^([-+*/<>=~!@#%^&|`?]+$|OPERATOR[(])' AND s.one[1] NOT IN ('ANY', 'ALL');
	END IF;
END $$;

-- Return the aliases whose columns an expression of a plan reads.
CREATE OR REPLACE FUNCTION ruststream_internal.aliases(term text)
RETURNS text[]
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ARRAY(SELECT DISTINCT m[1] FROM regexp_matches(term, E'''[^'']*''|(?:::)?(?:"[^"]*"|\\w+)[.](?:"[^"]*"|\\w+)[(]|::[\\w."]+|("[^"]*"|[a-z_]\\w*)[.]', 'g') AS m
		WHERE m[1] IS NOT NULL);
END $$;

/*
 * Return a term of a table as a column of CREATE INDEX, and whether each partition has an index that begins with it.
 * If "is_used", the plan has shown that an index fits, so it may be partial or of any kind.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.index_column(path text, relation regclass, alias text, INOUT term text, is_used boolean, OUT is_indexed boolean)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- The schema of a type, an operator, a collation or a function can have the same name as the alias.
	term := regexp_replace(term, E'(''[^'']*''|"[^"]*")|(?<![\\w":]|OPERATOR[(]|COLLATE )' || regexp_replace(alias, E'\\W', E'\\\\\\&', 'g') || E'[.](?!(?:"[^"]*"|\\w+)[(])', E'\\1', 'g');
	-- An index on a column also serves a cast that changes no bytes, as from varchar to text.
	term := coalesce((SELECT quote_ident(a.attname) FROM pg_attribute AS a WHERE a.attrelid = relation AND (term = quote_ident(a.attname)
		OR starts_with(term, format('(%I)::', a.attname)) AND regexp_replace(term, '.*(::|[.])', '') IN (SELECT regexp_replace(format_type(t, -1), '.*[.]', '')
			FROM ruststream_internal.base_type(a.atttypid) AS b, unnest(b || ARRAY(SELECT c.casttarget FROM pg_cast AS c WHERE c.castsource = b AND c.castmethod = 'b')) AS t))),
		format('(%s)', term));
	is_indexed := (SELECT bool_and(EXISTS (SELECT FROM pg_index AS i JOIN pg_class AS x ON x.oid = i.indexrelid JOIN pg_am AS m ON m.oid = x.relam
			WHERE i.indrelid = c.oid AND i.indisvalid AND (is_used OR i.indpred IS NULL AND m.amname IN ('btree', 'hash'))
				AND translate(term, '()', '') = translate(CASE WHEN i.indkey[0] > 0 THEN pg_get_indexdef(i.indexrelid, 1, false)
					ELSE ruststream_internal.probe(path, format('SELECT pg_catalog.pg_get_indexdef(%s, 1, false)', i.indexrelid)) END, '()', '')))
		FROM pg_class AS c WHERE c.oid = ANY (ruststream_internal.tree(relation)) AND c.relkind = 'r');
END $$;

/*
 * Return the tables that a query scans, and the conditions by which it could look up their rows.  A condition only counts
 * in its own level of the plan.  Each node that is not a join, such as an aggregate, begins a new level.
 *
 *	names	the aliases by which conditions can read the scan
 *	advice	how to rewrite the view if no condition reaches the scan
 *	term	the table's side of a condition, as an index column; NULL in one further row per scan
 *	needs	the aliases that the other side reads
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lookups(path text, query text)
RETURNS TABLE (alias text, relation oid, names text[], advice text, term text, is_indexed boolean, needs text[])
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
#variable_conflict use_column
DECLARE
	plan pg_catalog.jsonb := ruststream_internal.lookup_plan(path, query);
BEGIN
	RETURN QUERY WITH RECURSIVE node (id, level, n, subqueries, is_joined, advice) AS (
		SELECT '{}'::bigint[], '{}'::bigint[], plan, '{}'::text[], false, NULL
		UNION ALL
		SELECT p.id || c.i, CASE WHEN t.type ~ '^(Nested Loop|Materialize|Memoize|Sort|Result|Append|Merge Append)$' AND NOT c.n ? 'Subplan Name' THEN p.level ELSE p.id || c.i END,
			c.n, p.subqueries || CASE t.type WHEN 'Subquery Scan' THEN ARRAY[quote_ident(p.n ->> 'Alias')] END, p.is_joined OR t.type = 'Nested Loop',
			coalesce(p.advice, CASE
				WHEN c.n ->> 'Subplan Name' LIKE 'CTE %' AND c.n ->> 'Node Type' <> 'Recursive Union'
					THEN format('Write WITH %I AS NOT MATERIALIZED in the view.', substr(c.n ->> 'Subplan Name', 5))
				WHEN p.n ->> 'Join Type' = 'Full' THEN 'Replace the FULL JOIN of the view by UNION ALL and GROUP BY.'
				WHEN t.type = 'WindowAgg' THEN 'Partition the window of the view by the key, or compute it in a second view on top of the derived table.'
				WHEN p.is_joined AND p.n ? 'Group Key' THEN 'Write the subquery that groups this table as LATERAL, with the join condition inside.' END)
		FROM node AS p, LATERAL (SELECT p.n ->> 'Node Type') AS t (type), jsonb_array_elements(p.n -> 'Plans') WITH ORDINALITY AS c (n, i)
	), scan AS (
		-- The first partition stands for its table.  A join names that table by an alias that no node has.
		SELECT DISTINCT ON (CASE WHEN c.relispartition THEN s.id[:cardinality(s.id) - 1] ELSE s.id END, r.root) s.*, r.root, quote_ident(s.n ->> 'Alias') AS alias,
			quote_ident(s.n ->> 'Alias') || ARRAY(SELECT quote_ident(concat(regexp_replace(s.n ->> 'Alias', E'_\\d+$', ''), '_' || nullif(i, 0))) FROM generate_series(0, 9) AS i
				WHERE c.relispartition EXCEPT SELECT quote_ident(o.n ->> 'Alias') FROM node AS o WHERE c.relispartition) AS names
		FROM node AS s JOIN pg_namespace AS m ON m.nspname = s.n ->> 'Schema' JOIN pg_class AS c ON c.relnamespace = m.oid AND c.relname = (s.n ->> 'Relation Name')::name,
			coalesce(pg_partition_root(c.oid)::oid, c.oid) AS r (root)
		ORDER BY CASE WHEN c.relispartition THEN s.id[:cardinality(s.id) - 1] ELSE s.id END, r.root, s.id
	), comparison AS MATERIALIZED (
		SELECT s.id, s.level, f.field, c.*, ruststream_internal.aliases(c.term) AS own, ruststream_internal.aliases(c.other) AS needs
		FROM node AS s, unnest('{Index Cond, Recheck Cond, Filter, Join Filter}'::text[]) AS f (field), ruststream_internal.comparisons(s.n ->> f.field) AS c
		WHERE s.n ? f.field AND (f.field = 'Join Filter' OR s.id IN (SELECT o.id FROM scan AS o))
	)
	SELECT s.alias, s.root, s.names || s.subqueries, s.advice, NULL, NULL, NULL FROM scan AS s
	UNION ALL
	SELECT s.alias, s.root, NULL, s.advice, i.term, i.is_indexed, c.needs
	FROM scan AS s JOIN comparison AS c ON c.level = s.level AND cardinality(c.own) = 1 AND c.own <@ s.names AND NOT c.needs && s.names,
		ruststream_internal.index_column(path, s.root, c.own[1], c.term, c.id = s.id AND c.field LIKE '%Cond') AS i
	WHERE (c.needs <> '{}' OR c.other ~ E'[$]\\d|InitPlan') AND c.term !~ E'[$]\\d|InitPlan|SubPlan|[.][*]' AND (c.is_equality OR i.is_indexed AND c.field LIKE '%Cond');
END $$;

-- Return true if the planner can prove that no row of a relation meets a condition.  It reasons only about immutable expressions.
CREATE OR REPLACE FUNCTION ruststream_internal.is_refuted(path text, relation regclass, condition text)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET constraint_exclusion = on
AS $$
BEGIN
	RETURN (SELECT NOT p @? '$.**."Relation Name"' OR p @? '$.** ? (@."One-Time Filter" == "false")' AND p::text !~ ' IS NULL'
		FROM ruststream_internal.query_plan(path, format('SELECT FROM %s WHERE %s', relation, condition)) AS p);
EXCEPTION
	-- The text of a plan is not always valid SQL, and advice must not stop a definition.
	WHEN syntax_error_or_access_rule_violation OR data_exception OR feature_not_supported THEN
		RETURN false;
END $$;

-- Return the tables that a query must read completely, each with the index or the advice that would prevent it.
CREATE OR REPLACE FUNCTION ruststream_internal.whole_reads(path text, query text)
RETURNS TABLE (relation oid, index text, advice text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	lookups pg_catalog.jsonb := (SELECT jsonb_agg(l) FROM ruststream_internal.lookups(path, query) AS l);
	reached pg_catalog.text[] := '{}';
	next pg_catalog.record;
BEGIN
	LOOP
		-- Go on with a table that an index serves, or else with one that an index could serve.
		WITH l AS (SELECT * FROM jsonb_to_recordset(lookups) AS l (alias text, relation oid, names text[], advice text, term text, is_indexed boolean, needs text[])
			WHERE l.alias <> ALL (reached))
		SELECT l.alias, l.relation, l.advice, bool_or(l.is_indexed) AS is_indexed, array_agg(DISTINCT l.term COLLATE "C") FILTER (WHERE l.term IS NOT NULL) AS terms INTO next
			FROM l WHERE l.term IS NULL OR NOT l.needs && ARRAY(SELECT unnest(o.names) FROM l AS o)
			GROUP BY 1, 2, 3 ORDER BY 4 DESC NULLS LAST, count(DISTINCT l.term) DESC, l.advice, l.relation, l.alias LIMIT 1;
		EXIT WHEN NOT FOUND;
		reached := reached || next.alias;
		CONTINUE WHEN next.is_indexed;
		relation := next.relation;
		-- Columns come first, because an expression is often a period, which many keys share.
		index := (SELECT format('CREATE INDEX ON %s (', relation::regclass) || string_agg(t, ', ' ORDER BY t LIKE '(%', t) || ')' FROM unnest(next.terms) AS t
			WHERE CASE WHEN t LIKE '(%' THEN ruststream_internal.is_refuted(path, relation, format('%s IS NULL AND %1$s IS NOT NULL', t)) ELSE true END);
		advice := CASE WHEN next.terms IS NULL THEN coalesce(next.advice, 'Join this table to the key by an equality.')
			WHEN index IS NULL THEN format('Make %s immutable in the view, for example with AT TIME ZONE, so that it can have an index.', next.terms[1]) END;
		RETURN NEXT;
	END LOOP;
END $$;

/*
 * Return true if runs are much cheaper with = ANY than with LATERAL.  The planner assumes 10 elements for that array, so
 * compare 10 keys.  Also compare 1,000 keys with the whole view, which is the most that = ANY can cost.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.prefers_any(path text, d ruststream_internal.derived)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	keys pg_catalog.text := format('WITH k AS MATERIALIZED (SELECT %s FROM pg_catalog.generate_series(1, 10)) ',
		ruststream_internal.list('NULL::%2$s AS c%1$s', cardinality(d.run_key), ruststream_internal.type_names(d.run_types)));
	costs pg_catalog.float8[];
BEGIN
	FOREACH d.reads_whole IN ARRAY ARRAY[false, true] LOOP
		costs := costs || (ruststream_internal.query_plan(path, keys || ruststream_internal.rows_of_keys(d)) ->> 'Total Cost')::float8;
	END LOOP;
	costs[3] := ruststream_internal.query_plan(path, 'TABLE ' || d.view) ->> 'Total Cost';
	-- With two limits, the noise of ANALYZE does not switch back and forth.
	RETURN costs[1] > least(costs[2], costs[3] / 100) * CASE WHEN (ruststream_internal.log_derived(d.subscription_id)).reads_whole THEN 2 ELSE 3 END;
END $$;

-- Raise an error unless the statement of the runs can write the target.
CREATE OR REPLACE FUNCTION ruststream_internal.check_writable(d ruststream_internal.derived)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	detail pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.query_plan((ruststream_internal.log_settings(d.subscription_id)).settings ->> 'search_path', ruststream_internal.recompute(d, true));
EXCEPTION
	WHEN syntax_error_or_access_rule_violation OR feature_not_supported THEN
		GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
		RAISE USING ERRCODE = SQLSTATE, MESSAGE = format('runs cannot write table %s: %s', d.target, SQLERRM), DETAIL = coalesce(nullif(detail, ''), 'They use MERGE.'),
			HINT = 'Use a table without rules, in which the columns of the view are not generated. Its owner must be allowed to read, insert, update and delete.';
END $$;

/*
 * Return the definition with its choice of statements, and the sources with their missing_index and advice.  A source
 * gets the indexes that its changes need to find their keys, and what a run needs to find the source's rows of a key.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_plans(INOUT d ruststream_internal.derived, INOUT sources ruststream_internal.source[])
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	plan ruststream_internal.plan := ruststream_internal.log_settings(d.subscription_id);
	former pg_catalog.jsonb := ruststream_internal.apply_settings(plan.setting_names, plan.settings);
	path pg_catalog.text := plan.settings ->> 'search_path';
	of_key pg_catalog.text := ' AS v WHERE ' || ruststream_internal.key_matches(d, d.run_key, 'v', '(SELECT NULL::%2$s)');
	reads pg_catalog.jsonb := (SELECT jsonb_agg(r) FROM ruststream_internal.whole_reads(path, 'SELECT * FROM ' || d.view || of_key) AS r);
	target_index pg_catalog.text := (SELECT r.index FROM ruststream_internal.whole_reads(path, 'SELECT * FROM ' || d.target || of_key) AS r WHERE d.run_key <> d.key);
	has_large boolean := false;
	is_large boolean;
	indexes pg_catalog.text[];
	s ruststream_internal.source;
BEGIN
	FOR i IN 1 .. cardinality(sources) LOOP
		s := sources[i];
		-- A smaller table takes well under a millisecond per key.
		SELECT array_agg(r.index), min(r.advice), count(*) > 0 AND (SELECT sum(pg_relation_size(t)) FROM unnest(ruststream_internal.tree(s.relation)) AS t) >= 256 * 1024
			INTO indexes, s.advice, is_large
			FROM jsonb_to_recordset(reads) AS r (relation oid, index text, advice text) WHERE r.relation = coalesce(pg_partition_root(s.relation), s.relation);
		has_large := has_large OR is_large;
		-- A source that cannot be traced is often a few rows that every key needs.
		s.advice := CASE WHEN s.key_query <> '' OR is_large THEN 'Each run reads the whole table. ' || s.advice END;
		IF s.key_query <> '' THEN
			indexes := indexes || target_index || ARRAY(SELECT r.index FROM ruststream_internal.whole_reads(path,
				format('WITH changed AS MATERIALIZED (%s)%s SELECT * FROM %s', ruststream_internal.marked_rows(s.relation, NULL),
					(SELECT string_agg(format(', old_%s AS MATERIALIZED (%s)', o.relation::oid, ruststream_internal.marked_rows(o.relation, NULL)), '')
						FROM unnest(sources) AS o WHERE s.is_traced AND ruststream_internal.joins(s, o.relation)),
					ruststream_internal.wrap_query(NULL, s.key_query))) AS r);
		END IF;
		s.missing_index := (SELECT string_agg(DISTINCT x COLLATE "C", '; ') FROM unnest(indexes) AS x);
		sources[i] := s;
	END LOOP;
	d.reads_whole := CASE WHEN has_large THEN ruststream_internal.prefers_any(path, d) ELSE false END;
	PERFORM ruststream_internal.apply_settings(plan.setting_names, former);
END $$;

-- Report what may surprise the user of a new definition.
CREATE OR REPLACE FUNCTION ruststream_internal.advise_derived(d ruststream_internal.derived, sources ruststream_internal.source[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	path pg_catalog.text := (ruststream_internal.log_settings(d.subscription_id)).settings ->> 'search_path';
	function pg_catalog.regprocedure;
	s ruststream_internal.source;
	finding pg_catalog.text;
BEGIN
	FOR function IN SELECT f.oid FROM ruststream_internal.view_parts(d.view) AS p JOIN pg_proc AS f ON f.oid = p.id
		WHERE p.catalog = 'pg_proc'::regclass AND p.is_direct AND f.oid >= 16384 AND f.prokind <> 'a'
			AND NOT EXISTS (SELECT FROM pg_depend AS e WHERE e.classid = p.catalog AND e.objid = f.oid AND e.deptype = 'e')
	LOOP
		RAISE WARNING 'table % is only right if function % is really immutable', d.target, function USING
			DETAIL = 'Changes of the tables that a function reads are not followed.', HINT = 'If it reads a table, move that query into the view.';
	END LOOP;
	-- Skip a view that sorts anywhere, because a sorted subquery can feed the aggregate.
	FOR finding IN SELECT DISTINCT f.proname FROM ruststream_internal.view_parts(d.view) AS p, ruststream_internal.query_tree(p.id) AS tree,
			string_to_table(tree, '{AGGREF :aggfnoid ') AS call JOIN pg_proc AS f ON f.oid = substring(call FROM '^[0-9]+')::oid
		WHERE p.catalog = 'pg_class'::regclass AND strpos(tree, ' :sortClause (') = 0 AND strpos(call, ' :aggorder <> :aggdistinct <> ') = strpos(call, ' :aggorder ')
			AND strpos(call, ' :aggorder ') > 0 AND f.proname IN ('array_agg', 'json_agg', 'json_object_agg', 'jsonb_agg', 'string_agg', 'xmlagg') ORDER BY 1
	LOOP
		RAISE NOTICE 'view % calls % without ORDER BY', d.view, finding USING
			DETAIL = 'The order of the elements can change between runs, and verify reports such rows as different.',
			HINT = format('Write %s(.. ORDER BY ..) with columns that identify an element.', finding);
	END LOOP;
	FOREACH s IN ARRAY sources LOOP
		CONTINUE WHEN s.key_query <> '' OR NOT s.is_traced;
		RAISE NOTICE 'each change of table % refreshes all of table %', s.relation, d.target USING
			DETAIL = format('Its rows cannot be traced to the key, because %s.', s.reason),
			HINT = 'If that is too slow, set min_interval, or move that part into a second view on top of the derived table.';
	END LOOP;
	FOR s IN SELECT * FROM unnest(sources) AS o WHERE o.advice IS NOT NULL LOOP
		RAISE NOTICE 'each run for table % reads all of table %', d.target, s.relation USING HINT = substring(s.advice FROM '[.] (.*)');
	END LOOP;
	FOR finding IN SELECT DISTINCT x COLLATE "C" FROM unnest(sources) AS o, regexp_split_to_table(o.missing_index, '; (?=CREATE INDEX ON )') AS x ORDER BY 1 LOOP
		RAISE NOTICE 'table % needs an index on %', d.target, substr(finding, length('CREATE INDEX ON ') + 1) USING
			DETAIL = 'Without it, a small change can read that whole table.', HINT = format('Run %s.', finding);
	END LOOP;
	FOR finding IN SELECT k FROM unnest(d.key) AS k WHERE NOT ruststream_internal.is_refuted(path, d.view, format('%I IS NULL', k)) LOOP
		RAISE NOTICE 'column "%" of the key may be NULL', finding USING
			DETAIL = format('The planner cannot rule that out, as for most expressions. Such rows are left out of table %s.', d.target),
			HINT = 'If the view has such rows, and you need them, replace NULL by a value.';
	END LOOP;
END $$;
