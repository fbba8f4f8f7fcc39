-- derive refuses consistent if another target could make the view show half of a transaction.
\set SHOW_CONTEXT never
\pset tuples_only on
\pset format unaligned
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_consistent CREATE TABLE posting (book int PRIMARY KEY, debit int, credit int);
SET search_path = rs_consistent;
CREATE MATERIALIZED VIEW debits AS SELECT book, debit FROM posting;
CREATE MATERIALIZED VIEW credits AS SELECT book, credit FROM posting;
CREATE MATERIALIZED VIEW joined AS SELECT * FROM debits JOIN credits USING (book);
CREATE MATERIALIZED VIEW mixed AS SELECT book, d.debit, p.credit FROM debits AS d JOIN posting AS p USING (book);
CREATE MATERIALIZED VIEW above AS TABLE debits;
PREPARE derive (text, boolean) AS SELECT ruststream.derive($1, key => '{book}', consistent => $2, workers => 0);

-- The lower view is derived later.
EXECUTE derive('joined', true);
EXECUTE derive('debits', true);
EXECUTE derive('joined', false);
EXECUTE derive('debits', false);

-- A chain must be consistent from its beginning, and stay so.
EXECUTE derive('above', true);
EXECUTE derive('debits', true);
EXECUTE derive('above', true);
EXECUTE derive('debits', false);

-- Two targets, or a target and a table.
EXECUTE derive('credits', true);
EXECUTE derive('joined', true);
EXECUTE derive('mixed', true);

-- A replaced view is refused too.
CREATE VIEW query AS SELECT book FROM debits;
SELECT ruststream.derive('books', 'query', '{book}', consistent => true, workers => 0);
CREATE OR REPLACE VIEW query AS SELECT book FROM debits JOIN credits USING (book);
SELECT ruststream.run_pending('books');
DROP SCHEMA rs_consistent CASCADE;
