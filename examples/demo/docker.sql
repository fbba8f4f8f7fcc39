-- Prepare the demo when the server of the Dockerfile starts for the first time.
CREATE EXTENSION ruststream;
CREATE ROLE shop LOGIN;
CREATE SCHEMA shop AUTHORIZATION shop;
\connect - shop
\i /demo.sql
SELECT ruststream.resume('invoicing');
