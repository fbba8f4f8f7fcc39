-- Compare each month with its neighbours, from a CTE that is read three times.  Following a changed row through these
-- joins multiplies the rows.  Print the longest time to catch up with 100 changed rows, and its bound.
\ir measure.sql

CREATE TABLE product (id int PRIMARY KEY, brand text NOT NULL);
CREATE TABLE shop (id int PRIMARY KEY, town text NOT NULL);
CREATE TABLE calendar (day int PRIMARY KEY, month int NOT NULL);
CREATE TABLE sale (id int PRIMARY KEY, product int, shop int, day int, amount int);
INSERT INTO product SELECT i, 'b' || i FROM generate_series(0, 12) AS i;
INSERT INTO shop VALUES (0, 'north'), (1, 'south');
INSERT INTO calendar SELECT i, i / 30 FROM generate_series(0, 730) AS i;
INSERT INTO sale SELECT i, i % 13, i % 2, i % 731, i FROM generate_series(1, 10000) AS i;
CREATE INDEX ON sale (product);
CREATE INDEX ON sale (shop);
CREATE INDEX ON sale (day);
CREATE INDEX ON product (brand);
CREATE INDEX ON shop (town);
CREATE INDEX ON calendar (month);
ANALYZE product, shop, calendar, sale;

CREATE VIEW wanted AS
	WITH m AS (
		SELECT brand, town, month, sum(amount), rank() OVER (PARTITION BY brand, town ORDER BY month)
		FROM sale JOIN product AS p ON p.id = product JOIN shop AS s ON s.id = shop JOIN calendar USING (day)
		GROUP BY brand, town, month)
	SELECT brand, town, a.month, b.sum AS before, a.sum, c.sum AS after
	FROM m AS a JOIN m AS b USING (brand, town) JOIN m AS c USING (brand, town)
	WHERE b.rank = a.rank - 1 AND c.rank = a.rank + 1;
CREATE MATERIALIZED VIEW result AS TABLE wanted;
SELECT measure('refresh', round, 'wall', 'REFRESH MATERIALIZED VIEW result') FROM generate_series(1, 5) AS round \gexec

SELECT ruststream.derive('result', key => '{brand, town, month}');
:wait;
SELECT measure('run', round, 'wall', format('UPDATE sale SET amount = 0 WHERE id / 100 = %s', round), :'wait')
FROM generate_series(1, 4 * :rounds) AS round \gexec
CALL check_equal('result', 'wanted');

\o
SELECT round(1000 * max(seconds)) || ' ms',
	format('at most %s ms (5 times `REFRESH`, and 0.5 s)', round(5000 * figure('{refresh}') + 500))
FROM (SELECT sum(seconds) AS seconds FROM measured WHERE what = 'run' GROUP BY round) AS runs;
