-- Shapes that materialized views have in real applications, on the schema of a bicycle rental.
-- Each comment says how derive takes the view, and test/t/derive/derive_shapes.pl checks that.

CREATE TABLE depot (depot_id int PRIMARY KEY, town text NOT NULL);
CREATE TABLE bike (bike_id int PRIMARY KEY, depot_id int REFERENCES depot, condition text, features text[],
    bought_at timestamptz NOT NULL, is_checked boolean NOT NULL, service_due date);
CREATE TABLE rider (rider_id int PRIMARY KEY, born date);
CREATE TABLE ride (ride_id bigint PRIMARY KEY, bike_id int NOT NULL REFERENCES bike, rider_id int NOT NULL REFERENCES rider,
    began_at timestamptz NOT NULL, fare numeric NOT NULL);
CREATE TABLE meter (bike_id int REFERENCES bike, day date, km numeric NOT NULL, PRIMARY KEY (bike_id, day));
CREATE TABLE permit (rider_id int, depot_id int, PRIMARY KEY (rider_id, depot_id));
CREATE TABLE door_key (rider_id int, depot_id int, PRIMARY KEY (rider_id, depot_id));
CREATE INDEX ON bike (depot_id);
CREATE INDEX ON bike (bought_at);
CREATE INDEX ON ride (bike_id, began_at);
CREATE INDEX ON ride (rider_id, began_at);
CREATE INDEX ON ride (began_at);
CREATE INDEX ON meter (day);

-- 1. Sliding windows in joined subqueries. Infer (bike_id) from the primary key, through joins to grouped columns.
-- A periodic refresh recomputes the bikes whose rides crossed a bound. The bound of the month goes back at the end of March.
CREATE VIEW bike_demand AS
    SELECT b.bike_id, coalesce(w.rides, 0) AS this_week, coalesce(m.rides, 0) AS this_month
    FROM bike b
    LEFT JOIN (SELECT bike_id, count(*) AS rides FROM ride WHERE began_at > now() - interval '7 days' GROUP BY 1) w USING (bike_id)
    LEFT JOIN (SELECT bike_id, count(*) AS rides FROM ride WHERE began_at > now() - interval '1 month' GROUP BY 1) m USING (bike_id);

-- 2. One row over a window. Needs no key. Each write reads the whole window.
-- A periodic refresh does nothing unless a ride crossed the bound.
CREATE VIEW fortnight_total AS
    SELECT count(DISTINCT rider_id) AS riders, sum(fare) AS fares FROM ride WHERE began_at > now() - interval '14 days';

-- 3. Windows of whole days in FILTER, with = and BETWEEN. Infer (bike_id). Periodic refreshes do nothing until midnight,
-- and then refresh the bikes with a reading at a bound.
CREATE VIEW bike_distance AS
    SELECT bike_id, sum(km) FILTER (WHERE day = current_date - 1) AS yesterday,
        sum(km) FILTER (WHERE day BETWEEN current_date - 28 AND current_date - 1) AS four_weeks, sum(km) AS ever
    FROM meter GROUP BY bike_id;

-- 4. Periods from VALUES, a window in CASE, and a total whose key is NULL. Ask for the key (depot_id, period).
-- Keep the rows with NULL. Periodic refreshes as in 3. Each reading also recomputes the total.
CREATE VIEW depot_distance AS
    SELECT b.depot_id, p.period, sum(m.km) AS km
    FROM meter m JOIN bike b USING (bike_id), (VALUES ('lately'), ('ever')) p (period)
    WHERE b.depot_id IS NOT NULL AND CASE p.period WHEN 'lately' THEN m.day >= current_date - 10 ELSE true END
    GROUP BY 1, 2
    UNION ALL
    SELECT NULL, 'lately', sum(km) FROM meter WHERE day >= current_date - 10;

-- 5. The last complete hour, without an aggregate. Infer (ride_id) through joins to primary keys.
-- One periodic refresh per hour has work.
CREATE VIEW previous_hour AS
    SELECT r.ride_id, r.fare, d.town
    FROM ride r JOIN bike b USING (bike_id) LEFT JOIN depot d USING (depot_id)
    WHERE r.began_at >= date_trunc('hour', now()) - interval '1 hour' AND r.began_at < date_trunc('hour', now());

-- 6. Rows enter with age, below an OR, and the key comes from unnest. Infer (feature).
-- A periodic refresh recomputes the features of the bikes that crossed the bound.
CREATE VIEW feature_count AS
    SELECT unnest(features) AS feature, count(*) AS bikes FROM bike
    WHERE is_checked OR bought_at < now() - interval '3 days' GROUP BY 1;

-- 7. A sliding window below two aggregates and a window function. Infer (rider_id). Periodic refreshes as in 1.
CREATE VIEW rider_trend AS
    WITH monthly AS (SELECT rider_id, date_trunc('month', began_at) AS month, sum(fare) AS fares FROM ride
            WHERE began_at > now() - interval '1 year' GROUP BY 1, 2),
        numbered AS (SELECT *, row_number() OVER (PARTITION BY rider_id ORDER BY month DESC) AS back FROM monthly)
    SELECT rider_id, sum(fares) FILTER (WHERE back = 1) AS latest, sum(fares) FILTER (WHERE back <= 6) AS latest_six
    FROM numbered GROUP BY rider_id;

-- 8. A calendar that ends today, in another view. Infer (rider_id, month) from DISTINCT ON. Trace rides by rider_id.
-- Refresh all keys at most daily. The calendar by itself reads no table, and need not be taken.
CREATE VIEW calendar AS
    SELECT m::date AS month FROM generate_series(date '2025-01-01', current_date, interval '1 month') m;
CREATE VIEW rider_month AS
    SELECT DISTINCT ON (r.rider_id, c.month) r.rider_id, c.month, r.bike_id AS latest_bike
    FROM ride r JOIN calendar c ON r.began_at < c.month + interval '1 month'
    ORDER BY r.rider_id, c.month, r.began_at DESC, r.ride_id;

-- 9. A calendar that starts from now(). Ask for the key (depot_id, day). Each periodic refresh recomputes all keys.
CREATE VIEW depot_day AS
    SELECT d.depot_id, c.day,
        (SELECT sum(m.km) FROM meter m JOIN bike b USING (bike_id) WHERE b.depot_id = d.depot_id AND m.day = c.day) AS km
    FROM depot d, (SELECT generate_series(now() - interval '9 days', now(), interval '1 day')::date AS day) c;

-- 10. A stamp of the refresh, and a key that an outer join makes NULL. Infer (depot_id, condition), and keep empty depots.
-- The stamp says when its row was written, unless refresh_interval is given.
CREATE VIEW depot_stock AS
    SELECT now() AS counted_at, d.depot_id, b.condition, count(b.bike_id) AS bikes
    FROM depot d LEFT JOIN bike b USING (depot_id) GROUP BY d.depot_id, b.condition;

-- 11. One row of subqueries with a stamp. Needs no key: never take the stamp, even if a unique index has it.
CREATE VIEW front_page AS
    SELECT now() AS counted_at, jsonb_build_object('bikes', (SELECT count(*) FROM bike), 'riders', (SELECT count(*) FROM rider)) AS numbers;

-- 12. Values computed from the clock. age() hides a current_date. Infer (bike_id). Each periodic refresh recomputes all keys,
-- and writes only the rows that differ.
CREATE VIEW bike_wear AS
    SELECT bike_id, extract(year FROM age(bought_at)) AS years, greatest(0, extract(day FROM now() - service_due)) AS days_late FROM bike;

-- 13. A rollup by day, and one in a named zone. Infer (day) and (month, bike_id). A run reads a range of began_at.
CREATE VIEW daily_fares AS
    SELECT date_trunc('day', began_at) AS day, count(DISTINCT rider_id) AS riders, sum(fare) AS fares FROM ride GROUP BY 1;
CREATE VIEW monthly_fares AS
    SELECT date_trunc('month', began_at AT TIME ZONE 'America/Havana') AS month, bike_id, sum(fare) AS fares FROM ride GROUP BY 1, 2;

-- 14. The session's zone in a subquery, and a key of date parts. The setting is fixed for runs, so no periodic refresh is needed.
-- Infer (rider_id, year, yday). Such a key gives no range; the index on rider_id serves.
CREATE VIEW rider_day AS
    SELECT rider_id, extract(year FROM began_at AT TIME ZONE (SELECT current_setting('TimeZone'))) AS year,
        extract(doy FROM began_at AT TIME ZONE (SELECT current_setting('TimeZone'))) AS yday, count(*) AS rides
    FROM ride GROUP BY 1, 2, 3;

-- 15. DISTINCT ON whose row has an id. Both (ride_id) and (rider_id) are unique: infer (rider_id), which can be traced.
CREATE VIEW last_ride AS
    SELECT DISTINCT ON (rider_id) ride_id, rider_id, began_at FROM ride ORDER BY rider_id, began_at DESC, ride_id;

-- 16. A running sum. (ride_id) is unique, but only the partition can be traced: infer (rider_id, ride_id).
CREATE VIEW rider_spending AS
    SELECT ride_id, rider_id, sum(fare) OVER (PARTITION BY rider_id ORDER BY began_at, ride_id) AS so_far FROM ride;

-- 17. Each row has a constant NULL in its key. Ask for the key (depot_id, rider_id), and keep all rows.
CREATE VIEW fares_by_party AS
    SELECT b.depot_id, NULL::int AS rider_id, sum(r.fare) AS fares FROM ride r JOIN bike b USING (bike_id) WHERE b.depot_id IS NOT NULL GROUP BY 1
    UNION ALL
    SELECT NULL, rider_id, sum(fare) FROM ride GROUP BY 2;

-- 18. Two sets compared by a FULL JOIN. Ask for the key (rider_id, depot_id), and trace both sides.
CREATE VIEW key_audit AS
    SELECT rider_id, depot_id, p.rider_id IS NOT NULL AS is_allowed, k.rider_id IS NOT NULL AS has_key
    FROM permit p FULL JOIN door_key k USING (rider_id, depot_id);
