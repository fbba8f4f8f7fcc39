-- Add a column to a source and to the result.  The server that receives a table gets the column first.
\connect :second
ALTER TABLE sale ADD discount int;
\connect :primary
ALTER TABLE sale ADD discount int;
ALTER TABLE store_total ADD discount bigint;
\connect :second
CREATE OR REPLACE VIEW store_sum AS
    SELECT store.id, store.name, sum(sale.amount) AS amount, sum(sale.discount) AS discount
    FROM store LEFT JOIN sale ON sale.store = store.id GROUP BY store.id;
