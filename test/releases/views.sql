-- Store each kind of object of ruststream_derive, after queues.sql.
CREATE MATERIALIZED VIEW copied AS SELECT id FROM purchase;
SELECT ruststream.derive('copied');
CREATE VIEW parity AS SELECT id % 2 AS parity, count(*), sum(id) FROM purchase GROUP BY 1;
SELECT ruststream.derive('totals', 'parity', deltas => true);
CREATE TABLE noticed (id int PRIMARY KEY);
CREATE FUNCTION notice(id int) RETURNS void LANGUAGE sql AS 'INSERT INTO noticed VALUES (id) ON CONFLICT DO NOTHING';
SELECT ruststream.on_change('purchase', 'notice');
SELECT ruststream.run_pending();

-- This change waits in the log.
INSERT INTO purchase DEFAULT VALUES RETURNING ruststream.publish('receipt', to_jsonb(id));
