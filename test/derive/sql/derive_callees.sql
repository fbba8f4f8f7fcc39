-- A view follows the functions that the text of its functions calls.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_callees LOGIN;
CREATE SCHEMA rs_callees AUTHORIZATION regress_callees;
CREATE SCHEMA "rs_Callees ""other""" AUTHORIZATION regress_callees;
SET SESSION AUTHORIZATION regress_callees;
SET search_path = rs_callees;
\pset format unaligned
\pset tuples_only on

CREATE TABLE item (id int PRIMARY KEY, net numeric(9, 2));

-- Define a function that returns an expression.
CREATE PROCEDURE define(signature text, expression text, options text DEFAULT '') LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS numeric IMMUTABLE LANGUAGE plpgsql %s AS %L',
		signature, options, format('BEGIN RETURN %s; END', expression));
END $$;

-- Handle the waiting changes in another search path than that of the runs, and return the target's value.
CREATE FUNCTION outcome() RETURNS numeric LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
	PERFORM ruststream.run_pending('rs_callees.prices');
	RETURN (SELECT price FROM rs_callees.prices);
END $$;

CALL define('vat()', '19');
CALL define('price(net numeric)', 'net + VAT ()');
CREATE MATERIALIZED VIEW prices AS SELECT id, price(net) FROM item;
-- The row comes second, because PostgreSQL 17 and later would compute it without our search path.
INSERT INTO item VALUES (1, 100);
SELECT ruststream.derive('prices', workers => 0);
SELECT outcome();
CALL define('vat()', '21');
SELECT outcome();

-- Any depth, through each kind of body.  The plans of the outer functions have the old result as a constant.
CALL define('rate()', '1');
CREATE FUNCTION as_text() RETURNS numeric IMMUTABLE LANGUAGE sql AS 'SELECT rate()';
CREATE FUNCTION as_tree() RETURNS numeric IMMUTABLE RETURN as_text();
CALL define('vat()', 'as_tree()');
SELECT outcome();
CALL define('rate()', '2');
SELECT outcome();

-- A function that is dropped and created again, and one that calls itself.
DROP FUNCTION rate();
CALL define('rate(n int DEFAULT 3)', 'CASE n WHEN 0 THEN 0 ELSE 1 + rate(n - 1) END');
SELECT outcome();

-- A quoted name in another schema, behind a comment with a quote.
CALL define('"rs_Callees ""other"""."The Rate"()', '4');
CALL define('vat()', '/* 5" */ "rs_Callees ""other""" . "The Rate"()');
SELECT outcome();
CALL define('"rs_Callees ""other"""."The Rate"()', '5');
SELECT outcome();

-- The search path of a calling function.
CALL define('"rs_Callees ""other""".inner_rate()', '6');
CALL define('"rs_Callees ""other""".outer_rate()', 'inner_rate()');
CALL define('vat()', 'outer_rate()', 'SET search_path = "rs_Callees ""other"""');
SELECT outcome();
CALL define('"rs_Callees ""other""".inner_rate()', '7');
SELECT outcome();

-- An operator, and dynamic SQL.
CALL define('added(a int, b int)', 'a + b');
CREATE OPERATOR <+> (FUNCTION = added, LEFTARG = int, RIGHTARG = int);
CREATE OR REPLACE FUNCTION vat() RETURNS numeric IMMUTABLE LANGUAGE plpgsql AS $$
DECLARE
	result item.net%TYPE;
BEGIN
	EXECUTE 'SELECT 9<+>-1' INTO result;
	RETURN result;
END $$;
SELECT outcome();
CALL define('added(a int, b int)', 'a - b + 0.1234');
SELECT outcome();

-- A column behind %TYPE.
CREATE TABLE model (amount numeric(9, 2));
CREATE OR REPLACE FUNCTION vat() RETURNS numeric IMMUTABLE LANGUAGE plpgsql AS $$
DECLARE
	result model.amount%TYPE := 1 <+> 0;
BEGIN
	RETURN result;
END $$;
SELECT outcome();
ALTER TABLE model ALTER amount TYPE numeric(11, 4);
SELECT outcome();

-- Neither a function that no text names nor a namesake outside the search path causes a refresh.
CALL define('unused()', '0');
CALL define('"rs_Callees ""other""".vat()', '0');
SELECT ruststream.run_pending('prices');

-- A view follows its text search configurations and their dictionaries, however it reaches them.
CREATE TEXT SEARCH DICTIONARY stem (TEMPLATE = snowball, LANGUAGE = english);
CREATE TEXT SEARCH CONFIGURATION own (COPY = simple);
CREATE TABLE page (id int PRIMARY KEY, language regconfig, body text);
INSERT INTO page VALUES (1, 'own', 'the stones');
CREATE FUNCTION in_text(text) RETURNS tsvector IMMUTABLE LANGUAGE sql AS $$SELECT to_tsvector('rs_callees.own', $1)$$;
CREATE FUNCTION in_tree(text) RETURNS tsvector IMMUTABLE RETURN to_tsvector('own', $1);
CREATE MATERIALIZED VIEW by_constant AS SELECT id, to_tsvector('own', body) FROM page;
CREATE MATERIALIZED VIEW by_column AS SELECT id, to_tsvector(language, body) FROM page;
CREATE MATERIALIZED VIEW by_text AS SELECT id, in_text(body) FROM page;
CREATE MATERIALIZED VIEW by_tree AS SELECT id, in_tree(body) FROM page;
SELECT count(ruststream.derive('by_' || way, workers => 0)) FROM unnest('{constant,column,text,tree}'::text[]) AS way;
CREATE VIEW all_ways AS TABLE by_constant UNION TABLE by_column UNION TABLE by_text UNION TABLE by_tree;
SELECT FROM ruststream.run_pending();
ALTER TEXT SEARCH CONFIGURATION own ALTER MAPPING FOR asciiword WITH stem;
SELECT FROM ruststream.run_pending();
TABLE all_ways;
ALTER TEXT SEARCH DICTIONARY stem (STOPWORDS = english);
SELECT FROM ruststream.run_pending();
TABLE all_ways;
-- Another configuration causes no refresh if the view's is a constant.
CREATE TEXT SEARCH CONFIGURATION other (COPY = simple);
SELECT ruststream.run_pending('by_constant'), ruststream.run_pending('by_tree');

RESET SESSION AUTHORIZATION;
DROP OWNED BY regress_callees CASCADE;
DROP ROLE regress_callees;
