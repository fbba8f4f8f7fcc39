-- Let :rows changed rows wait, and print the seconds that it takes to catch up with them.
\ir measure.sql

CREATE TABLE item (id int PRIMARY KEY, price int);
CREATE VIEW wanted AS SELECT id, 2 * price AS price FROM item;
SELECT ruststream.derive('result', 'wanted', key => '{id}', timeout => :timeout);
:wait;
SELECT ruststream.alter_subscription('result', workers => 0);
INSERT INTO item SELECT i, i FROM generate_series(1, :rows) AS i;
SELECT measure('catching up', 1, 'wall', $$SELECT ruststream.alter_subscription('result', workers => 1)$$, :'wait') \gexec

\o
SELECT round(figure('{catching up}')) || ' s' FROM result HAVING count(*) = :rows;
