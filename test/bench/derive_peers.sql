-- Let :tool keep the table "answer" equal to the view that :view names.  Measure the fill, and prepare derive_bulk.sql.
\set way nothing
\set query wanted
\set id id
SELECT :'view' = 'document' AS is_document, :'view' = 'orders' AS is_orders, :'view' = 'sum' AS is_sum \gset
\if :is_document
	\ir derive_document.sql
	\set bulk 'UPDATE actor SET name = upper(name) WHERE id % 10 = 0'
\elif :is_orders
	\set rows :orders
	\ir derive_orders.sql
	-- pg_trickle advises a primary key for each table.
	ALTER TABLE line ADD COLUMN line_id bigserial PRIMARY KEY;
	VACUUM ANALYZE line;
	\set bulk 'UPDATE line SET amount = amount + 1 WHERE order_id % 10 = 0 AND line_id <= 4 * ' :orders
\elif :is_sum
	\set rows :sales
	\ir derive_sum.sql
	ALTER TABLE sale ADD COLUMN sale_id bigserial PRIMARY KEY;
	VACUUM ANALYZE sale;
	\set bulk 'UPDATE sale SET amount = amount + 1 WHERE day % 10 = 0 AND sale_id <= 4 * ' :sales
\else
	\set rows :orders
	\set query :view
	\ir tpch_queries.sql
	\set bulk 'UPDATE lineitem SET l_discount = l_discount + 0.01 WHERE l_orderkey % 10 = 0 AND l_orderkey BETWEEN 1 AND ' :orders
\endif

CREATE VIEW bulk_update AS SELECT :'bulk';
CREATE FUNCTION milliseconds(seconds float) RETURNS text LANGUAGE sql RETURN round(seconds * 1000) || ' ms';

-- One second is the shortest schedule of pg_trickle.
CREATE PROCEDURE start_tool(tool text, view regclass, refresh_mode text) LANGUAGE plpgsql AS $$
BEGIN
	IF tool = 'derive' THEN
		PERFORM ruststream.derive('answer', view::text);
	ELSIF tool = 'pg_ivm' THEN
		PERFORM pgivm.create_immv('answer', pg_get_viewdef(view));
	ELSIF tool = 'pg_trickle' THEN
		PERFORM pgtrickle.create_stream_table('answer', rtrim(pg_get_viewdef(view), ';'),
			CASE WHEN refresh_mode <> 'IMMEDIATE' THEN '1s' END, refresh_mode);
	END IF;
END $$;

-- Wait until "answer" has all earlier commits.
CREATE PROCEDURE catch_up(tool text, refresh_mode text) LANGUAGE plpgsql AS $$
DECLARE
	began CONSTANT timestamptz := clock_timestamp();
BEGIN
	IF tool = 'pg_trickle' AND refresh_mode <> 'IMMEDIATE' THEN
		WHILE NOT EXISTS (SELECT FROM pgtrickle.pgt_stream_tables WHERE last_refresh_at > began) LOOP
			PERFORM pg_sleep(0.01);
			COMMIT;
		END LOOP;
	ELSE
		CALL ruststream.wait_for(timeout => '2 min');
	END IF;
END $$;

SELECT measure('fill', 1, 'wall', format('CALL start_tool(%L, %L, %L)', :'tool', :'query', :'refresh_mode'),
	:'wait') \gexec

SELECT to_regclass('answer') IS NOT NULL AS has_answer \gset
\if :has_answer
	CALL catch_up(:'tool', :'refresh_mode');
	-- The probe looks rows up.  Only these two modes leave the result without an index for that.
	SELECT format('CREATE INDEX ON answer ((%s))', :'id') WHERE :'refresh_mode' IN ('FULL', 'IMMEDIATE') \gexec
	VACUUM ANALYZE answer;
	CREATE VIEW result AS SELECT :id AS id, version, xmin FROM answer;
	-- The peers add columns of their own.
	SELECT format('CREATE VIEW visible AS SELECT %s FROM answer', string_agg(attname, ', ' ORDER BY attnum))
	FROM pg_attribute WHERE attrelid = :'query'::regclass \gexec
	CREATE VIEW compared AS TABLE :query;
	CREATE VIEW wrong_rows AS SELECT greatest(
		(SELECT count(*) FROM (TABLE visible EXCEPT ALL TABLE compared) AS surplus),
		(SELECT count(*) FROM (TABLE compared EXCEPT ALL TABLE visible) AS missing));
\endif

CHECKPOINT;
