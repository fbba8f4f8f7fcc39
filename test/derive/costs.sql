-- Shapes of real materialized views, for which a simple lookup of one key would read far too much.
-- "bound" is the number of rows that a worker may read for one call of "write", from the sources, the target and the
-- partial aggregates together.  NULL: the view stays expensive.
CREATE TABLE bike (id int PRIMARY KEY);
CREATE TABLE ride (id serial PRIMARY KEY, bike int NOT NULL, dock int NOT NULL, at timestamp NOT NULL, km int NOT NULL,
	labels text[]);
CREATE TABLE fee (ride int NOT NULL, amount int);
CREATE INDEX ON ride (bike);
CREATE INDEX ON ride (dock);
CREATE INDEX ON ride (at);
CREATE INDEX ON fee (ride);
CREATE VIEW long_ride AS SELECT * FROM ride WHERE km > 2;

CREATE PROCEDURE load() LANGUAGE sql AS $$
	INSERT INTO bike SELECT generate_series(0, 4999);
	INSERT INTO ride (bike, dock, at, km, labels)
		SELECT i % 5000, i % 7, localtimestamp - (100000 - i) * interval '5 min', i % 23, ARRAY['a' || i % 997, 'b' || i % 991]
		FROM generate_series(1, 100000) AS i;
	INSERT INTO fee SELECT id, 2 FROM ride;
$$;

CREATE PROCEDURE write() LANGUAGE sql AS $$
	INSERT INTO ride (bike, dock, at, km, labels) VALUES (42, 3, localtimestamp, 9, '{a1, b2}') $$;

CREATE TABLE shape (name text, bound int, query text);
INSERT INTO shape VALUES
('large_groups', 500, $$SELECT dock, sum(km) FROM ride GROUP BY 1$$),
('cte_twice', 500, $$
	WITH n AS (SELECT bike, km, row_number() OVER (PARTITION BY bike ORDER BY id DESC) AS pos FROM ride)
	SELECT b.id, max(x.km) AS last_km, max(y.km) AS previous_km
	FROM bike b LEFT JOIN n x ON x.bike = b.id AND x.pos = 1 LEFT JOIN n y ON y.bike = b.id AND y.pos = 2 GROUP BY 1$$),
('grouped_subquery', 500, $$
	SELECT bike, sum(fees) FROM ride r
	LEFT JOIN (SELECT ride, sum(amount) AS fees FROM fee GROUP BY 1) f ON f.ride = r.id GROUP BY 1$$),
('date_parts', 500, $$
	SELECT dock, date_part('year', at)::text AS y, date_part('doy', at)::text AS d, count(*) FROM ride GROUP BY 1, 2, 3$$),
('trailing_sum', 500, $$SELECT dock, sum(km) FROM ride WHERE at > now() - interval '300 days' GROUP BY 1$$),
('sum_over_view', 500, $$SELECT dock, sum(km) FROM long_ride GROUP BY 1$$),
('grand_total', 500, $$SELECT bike, sum(km) FROM ride GROUP BY 1 UNION ALL SELECT NULL, sum(km) FROM ride$$),
('with_rollup', 500, $$SELECT dock, sum(km) FROM ride GROUP BY ROLLUP (dock)$$),
('one_row', 500, $$SELECT (SELECT count(*) FROM bike) AS bikes, (SELECT sum(km) FROM ride) AS km$$),
('unnested', 500, $$SELECT unnest(labels) AS label, count(*) FROM ride GROUP BY 1$$),
('count_distinct', 6000, $$SELECT count(DISTINCT bike), sum(km) FROM ride$$),
('global_rank', 12000, $$SELECT bike, sum(km), dense_rank() OVER (ORDER BY sum(km) DESC) FROM ride GROUP BY 1$$),
('latest_regrouped', NULL, $$
	SELECT dock, count(*) FROM (SELECT DISTINCT ON (bike) bike, dock FROM ride ORDER BY bike, id DESC) s GROUP BY 1$$),
('running_sum', NULL, $$SELECT id, dock, sum(km) OVER (PARTITION BY dock ORDER BY id) FROM ride$$);
