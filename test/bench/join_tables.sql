-- The tables of join.sql.  "item" has :rows rows and gets a subscription.  Its counterpart "bare_item" has none, and set-based statements
-- maintain its listing.

-- Autovacuum would add its time to a random measurement.  It does clean the log.
CREATE TABLE category AS SELECT i AS id, 'category ' || i AS name FROM generate_series(0, 9) AS i;
ALTER TABLE category ADD PRIMARY KEY (id);
SELECT format($$
	CREATE TABLE %1$sitem WITH (autovacuum_enabled = off) AS
		SELECT i AS id, i %% 10 AS category_id, 'item ' || i AS title, 0 AS price FROM generate_series(1, %2$s) AS i;
	ALTER TABLE %1$sitem ADD PRIMARY KEY (id);
	CREATE TABLE %1$slisting (id int PRIMARY KEY, title text, category text, price int) WITH (autovacuum_enabled = off) $$, counterpart, :rows)
FROM unnest('{"", bare_}'::text[]) AS counterpart \gexec
VACUUM ANALYZE category, item, bare_item;
