-- Let :tool keep the table "answer" equal to the view that :view names.  Measure the fill, and an update of a tenth of a table.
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
	\set bulk 'UPDATE line SET amount = amount + 1 WHERE order_id % 10 = 0'
\elif :is_sum
	\set rows :sales
	\ir derive_sum.sql
	\set bulk 'UPDATE sale SET amount = amount + 1 WHERE day % 10 = 0'
\else
	\set rows :orders
	\set query :view
	\ir tpch_queries.sql
	\set bulk 'UPDATE lineitem SET l_discount = l_discount + 0.01 WHERE l_orderkey % 10 = 0'
\endif

CREATE FUNCTION milliseconds(what text) RETURNS text LANGUAGE sql RETURN round(figure(ARRAY[what]) * 1000) || ' ms';

-- A view that pg_ivm refuses leaves no table.
CREATE PROCEDURE start_tool(tool text, view regclass) LANGUAGE plpgsql AS $$
BEGIN
	IF tool IN ('derive', 'deltas') THEN
		PERFORM ruststream.derive('answer', view::text, deltas => tool = 'deltas');
	ELSIF tool = 'pg_ivm' THEN
		BEGIN
			PERFORM pgivm.create_immv('answer', pg_get_viewdef(view));
		EXCEPTION WHEN feature_not_supported THEN
			RAISE WARNING '%', SQLERRM;
		END;
	END IF;
END $$;

SELECT measure('fill', 1, 'wall', format('CALL start_tool(%L, %L)', :'tool', :'query'), :'wait') \gexec

SELECT to_regclass('answer') IS NOT NULL AS has_answer \gset
\if :has_answer
	VACUUM ANALYZE answer;
	CREATE VIEW result AS SELECT :id AS id, version, xmin FROM answer;
	-- pg_ivm adds columns of its own.
	SELECT format('CREATE VIEW visible AS SELECT %s FROM answer', string_agg(attname, ', ' ORDER BY attnum))
	FROM pg_attribute WHERE attrelid = :'query'::regclass \gexec
	CREATE VIEW compared AS TABLE :query;
\endif

SELECT measure('bulk', 1, 'wall', VARIADIC
	ARRAY(SELECT s FROM measure('bulk writer', 1, 'wall', :'bulk') AS s WHERE s <> 'CHECKPOINT') || :'wait'::text) \gexec
CHECKPOINT;
