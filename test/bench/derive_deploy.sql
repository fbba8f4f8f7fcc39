-- Two tables and a materialized view that is not derived yet, for derive_deploy.pgbench.
\ir measure.sql

ALTER ROLE bench IN DATABASE stream SET client_min_messages = warning;
CREATE TABLE cart (id serial PRIMARY KEY);
CREATE TABLE cart_line (id serial PRIMARY KEY, cart int NOT NULL);
CREATE INDEX ON cart_line (cart);
INSERT INTO cart SELECT FROM generate_series(1, 10000);
INSERT INTO cart_line (cart) SELECT id FROM cart, generate_series(1, 5);
VACUUM ANALYZE cart, cart_line;

CREATE VIEW wanted AS SELECT c.id, count(*) FROM cart AS c JOIN cart_line AS l ON l.cart = c.id GROUP BY c.id;
CREATE MATERIALIZED VIEW result AS TABLE wanted;
