-- Compare the CPU time for catching up with :writes single writes, and with a quarter of them.
\ir measure.sql

-- The key comes from two tables, so each mapping also needs the old rows of the other table.
CREATE TABLE rental AS SELECT i AS id, i % 100 AS store FROM generate_series(1, 50000) AS i;
CREATE TABLE payment AS
	SELECT i AS id, 1 + i % 50000 AS rental_id, i / 1000 AS day, 1 AS amount
	FROM generate_series(0, 99999) AS i;
ALTER TABLE rental ADD PRIMARY KEY (id);
ALTER TABLE payment ADD PRIMARY KEY (id);
CREATE INDEX ON rental (store);
CREATE INDEX ON payment (rental_id, day);
CREATE INDEX ON payment (day);
VACUUM ANALYZE rental, payment;
CREATE VIEW wanted AS
	SELECT store, day, sum(amount) AS amount
	FROM payment AS p JOIN rental AS r ON r.id = p.rental_id
	GROUP BY store, day;
SELECT ruststream.derive('result', 'wanted', key => '{store, day}');
:wait;

CREATE PROCEDURE write(times int) LANGUAGE plpgsql AS $$
DECLARE
	chosen int;
BEGIN
	PERFORM ruststream.alter_subscription('result', workers => 0);
	FOR i IN 1 .. times LOOP
		chosen := random() * 100000;
		IF i % 4 = 0 THEN
			UPDATE rental SET store = floor(random() * 100) WHERE id = chosen / 2;
		ELSE
			UPDATE payment SET day = floor(random() * 100), amount = i WHERE id = chosen;
		END IF;
		COMMIT;
	END LOOP;
END $$;

SELECT statement
FROM generate_series(1, :rounds) AS round,
	(VALUES ('few', :writes / 4), ('many', :writes)) AS w (what, times),
	LATERAL (
		SELECT unnest(ARRAY[format('CALL write(%s)', times), 'VACUUM ANALYZE rental, payment'])
		UNION ALL
		SELECT measure(what, round, 'server', $$SELECT ruststream.alter_subscription('result', workers => 1)$$, :'wait')
	) AS s (statement) \gexec
CALL check_equal('result', 'wanted');

\o
SELECT format('%s (%s s / %s s)', round(figure('{many}', '{few}'), 1),
	round(figure('{many}'), 2), round(figure('{few}'), 2));
