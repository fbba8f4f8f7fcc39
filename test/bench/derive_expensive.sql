-- Medians, for which no deltas exist.  With :way "groups", a run reads one of four large groups.  With "table", the
-- groups are small, but no index finds them.  Print the cells of a row for each rate of writes.
\ir derive_staleness.sql

SELECT CASE :'way' WHEN 'groups' THEN 4 ELSE 5000 END AS stores \gset
CREATE TABLE sale (store int NOT NULL, amount int, version bigint);
INSERT INTO sale SELECT i % :stores, i % 997, 0 FROM generate_series(1, 4 * :rows) AS i;
SELECT 'CREATE INDEX ON sale (store)' WHERE :'way' = 'groups' \gexec
VACUUM ANALYZE sale;

CREATE VIEW wanted AS
	SELECT store AS id, percentile_disc(0.5) WITHIN GROUP (ORDER BY amount) AS median, max(version) AS version
	FROM sale GROUP BY store;

CREATE FUNCTION write(new_version bigint, tables int) RETURNS int LANGUAGE sql
BEGIN ATOMIC
	INSERT INTO sale VALUES (floor(random() * :stores), 1, new_version) RETURNING store;
END;

SELECT ruststream.derive('result', 'wanted');
:wait;
VACUUM ANALYZE result;

-- Each probe ends with a run, so the second one has as many cooldowns as runs.  It must be longer than the
-- cooldown of the slowest run, which can be ten seconds.
CREATE PROCEDURE probe_share(rate int, seconds float) LANGUAGE plpgsql AS $$
DECLARE
	cpu float;
	began float;
BEGIN
	CALL probe('warming up', rate, seconds / 10, 1);
	cpu := reading('others');
	began := reading('wall');
	CALL probe(rate::text, rate, seconds, 1);
	INSERT INTO measured VALUES ('share', rate, (reading('others') - cpu) / (reading('wall') - began));
END $$;

SELECT format('CALL probe_share(%s, %s)', rate, :seconds / 3.0) FROM unnest('{5, 20, 200}'::int[]) AS rate \gexec
:wait;
CALL check_equal('result', 'wanted');

\o
SELECT format('share of a core for %s, %s writes per second', :'title', round),
	format('%s %% (%s stale)', round(100 * seconds), staleness(round::text, 0.5)),
	format('at most %s %%', CASE WHEN round <= 20 THEN 15 ELSE 30 END)
FROM measured WHERE what = 'share' ORDER BY round;
