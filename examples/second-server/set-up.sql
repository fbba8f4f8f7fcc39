-- Connect the two servers.  The variables "primary" and "second" are their connection strings.
\connect :primary
\ir tables.sql
INSERT INTO store VALUES (1, 'store 1');
CREATE PUBLICATION sources FOR TABLE store, sale;

\connect :second
\ir tables.sql
CREATE EXTENSION ruststream_derive CASCADE;
CREATE VIEW store_sum AS
    SELECT store.id, store.name, sum(sale.amount) AS amount
    FROM store LEFT JOIN sale ON sale.store = store.id GROUP BY store.id;
SELECT ruststream.derive('store_total', 'store_sum');
CREATE SUBSCRIPTION sources CONNECTION :'primary' PUBLICATION sources
    WITH (synchronous_commit = local);
CALL wait_for_copy();
CREATE PUBLICATION results FOR TABLE store_total;

\connect :primary
CREATE SUBSCRIPTION results CONNECTION :'second' PUBLICATION results
    WITH (synchronous_commit = local);
CALL wait_for_copy();
