-- Prepare the demo when the server of the Dockerfile starts for the first time.
CREATE EXTENSION ruststream;
CREATE ROLE shop LOGIN;
CREATE SCHEMA shop AUTHORIZATION shop;
\connect - shop
\i /demo.sql
INSERT INTO orders SELECT i, 1 + i % 100, 1 + i % 4 FROM generate_series(1, 1000) AS i;
