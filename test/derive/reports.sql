-- Views for which a plausible choice of the key or the method costs far more than the best one.
-- A view's comment lists the columns of a unique index for its materialized view.
-- No table has more rows than ANALYZE samples, so the statistics never vary.

-- Reports per shop and day.  The key needs the day, or else a new visit reads the shop's whole history.
CREATE TABLE shop (id int PRIMARY KEY, slug text NOT NULL UNIQUE);
CREATE TABLE visit (shop int NOT NULL, day date NOT NULL, minutes float8 NOT NULL);
INSERT INTO shop SELECT i, 's' || i FROM generate_series(1, 7) AS i;
INSERT INTO visit SELECT 1 + i % 7, date '2020-01-01' + i % 366, i % 50 FROM generate_series(1, 10000) AS i;
CREATE INDEX ON visit (shop, day);
CREATE TABLE call (LIKE visit INCLUDING INDEXES);
CREATE VIEW daily AS SELECT shop, day, sum(minutes) AS minutes FROM visit GROUP BY 1, 2;

CREATE VIEW report AS
	SELECT id AS shop, slug, calendar.day, minutes
	FROM shop CROSS JOIN (SELECT date '2020-01-01' + i AS day FROM generate_series(0, 365) AS i) AS calendar
	LEFT JOIN daily ON daily.shop = id AND daily.day = calendar.day;
COMMENT ON VIEW report IS 'shop, day';
CREATE VIEW report_without_index AS TABLE report;
CREATE VIEW report_by_slug AS TABLE report;
COMMENT ON VIEW report_by_slug IS 'slug, day';
CREATE VIEW report_with_subquery AS
	SELECT id AS shop, slug, day, (SELECT sum(minutes) FROM visit WHERE shop = id AND day = calendar.day)
	FROM shop, (SELECT generate_series(timestamp '2020-01-01', '2020-12-31', '1 day')::date AS day) AS calendar;
COMMENT ON VIEW report_with_subquery IS 'shop, day';
CREATE VIEW report_of_two_tables AS
	SELECT id AS shop, slug, coalesce(v.day, c.day) AS day, minutes, calls
	FROM daily AS v FULL JOIN (SELECT shop, day, count(*) AS calls FROM call GROUP BY 1, 2) AS c USING (shop, day)
	JOIN shop ON id = shop;
COMMENT ON VIEW report_of_two_tables IS 'shop, day';

-- Calendars that move with the clock.
CREATE VIEW report_until_today AS
	SELECT id AS shop, calendar.day, minutes
	FROM shop CROSS JOIN (SELECT current_date - i AS day FROM generate_series(0, 29) AS i) AS calendar
	LEFT JOIN daily ON daily.shop = id AND daily.day = calendar.day;
CREATE VIEW report_until_now AS
	SELECT id AS shop, moment::date AS day, minutes
	FROM shop CROSS JOIN generate_series(now() - interval '29 days', now(), '1 day') AS moment
	LEFT JOIN daily ON daily.shop = id AND daily.day = moment::date;

-- A visit's age changes with the clock, so no change can be traced to it.
CREATE VIEW report_by_age AS
	SELECT id AS shop, age, minutes
	FROM shop CROSS JOIN generate_series(0, 29) AS age
	LEFT JOIN daily ON daily.shop = id AND current_date - daily.day = age;

-- This series does not divide the visits, so it stays out of the key.
CREATE VIEW thresholds AS
	SELECT id, bound, (SELECT count(*) FROM visit WHERE shop = id AND minutes > bound) FROM shop, generate_series(1, 9) AS bound;

-- Ranks that are joined to the total of a group.  With a longer key than the race, runs rank the race many times.
CREATE TABLE result (race int, club int, runner int, seconds int NOT NULL, PRIMARY KEY (race, club, runner));
CREATE TABLE penalty (race int, club int, runner int, points float8);
INSERT INTO result SELECT i / 200, i % 37, i % 200, 1000 + i * 7919 % 997 FROM generate_series(0, 3999) AS i;
CREATE INDEX ON penalty (race, club, runner);
CREATE VIEW ranked AS SELECT *, rank() OVER (PARTITION BY race ORDER BY seconds) AS place FROM result;

CREATE VIEW standing AS
	SELECT race, club, runner, place, club_best
	FROM ranked JOIN (SELECT race, club, min(seconds) AS club_best FROM result GROUP BY 1, 2) AS best USING (race, club);
CREATE VIEW standing_with_subquery AS
	SELECT *, (SELECT min(seconds) FROM result WHERE race = ranked.race AND club = ranked.club) FROM ranked;
CREATE VIEW standing_with_window AS
	SELECT ranked.*, club_place FROM ranked
	JOIN (SELECT *, rank() OVER (PARTITION BY race, club ORDER BY seconds) AS club_place FROM result) AS c USING (race, club, runner);
CREATE VIEW standing_of_two_tables AS
	SELECT * FROM ranked LEFT JOIN (SELECT race, club, sum(points) FROM penalty GROUP BY 1, 2) AS p USING (race, club);

-- Here a penalty affects a single row, and should not read all penalties of its race.
CREATE VIEW runner_penalties AS
	SELECT * FROM ranked
	LEFT JOIN (SELECT race, club, runner, sum(points) FROM penalty GROUP BY 1, 2, 3) AS p USING (race, club, runner);

-- Totals that need deltas.  The foreign key has no index.
CREATE TABLE product (id int PRIMARY KEY, category int NOT NULL);
CREATE TABLE sale (product int NOT NULL, amount int NOT NULL);
INSERT INTO product SELECT i, i % 10 FROM generate_series(1, 500) AS i;
INSERT INTO sale SELECT 1 + i % 500, i % 90 FROM generate_series(1, 30000) AS i;
ALTER TABLE sale ADD FOREIGN KEY (product) REFERENCES product;

CREATE VIEW revenue AS SELECT category, sum(amount) FROM sale JOIN product ON id = sale.product GROUP BY category;
CREATE VIEW total AS SELECT count(*), sum(amount) FROM sale;

ANALYZE shop, visit, result, product, sale;
