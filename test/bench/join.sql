-- Measure a subscription that keeps the table "listing" equal to the join of "item" and "category".  The caller sets:
--
--	subscription	its name
--	fill			the statement that creates it
--	follow_category	the statement that adds the second source

-- ------------------------------------------------------ filling, and writers

SELECT measure('set-based fill', 1, 'server',
	'INSERT INTO bare_listing SELECT i.id, i.title, c.name, i.price FROM bare_item AS i JOIN category AS c ON c.id = i.category_id') \gexec
SELECT measure('fill', 1, 'server', :'fill', :'wait') \gexec
VACUUM ANALYZE listing, bare_listing;

-- Each round changes another fifth of the rows.
SELECT statement
FROM generate_series(1, :rounds) AS round, format('i.id BETWEEN %s AND %s', (round - 1) * :rows / 5 + 1, round * :rows / 5) AS fifth,
	LATERAL (
		SELECT measure('bare writer', round, 'server', 'UPDATE bare_item AS i SET price = 1 WHERE ' || fifth)
		UNION ALL SELECT measure('set-based update', round, 'server', 'UPDATE bare_listing AS l SET title = i.title, category = c.name, price = i.price
			FROM bare_item AS i JOIN category AS c ON c.id = i.category_id WHERE l.id = i.id AND ' || fifth || ' AND ' || replace(fifth, 'i.', 'l.'))
		UNION ALL SELECT format('SELECT ruststream.pause(%L)', :'subscription')
		UNION ALL SELECT measure('writer', round, 'server', 'UPDATE item AS i SET price = 1 WHERE ' || fifth)
		UNION ALL SELECT measure('catching up', round, 'server', format('SELECT ruststream.resume(%L)', :'subscription'), :'wait')) AS s (statement) \gexec

-- The subscription runs meanwhile, so the writer also pays for waking a worker.
PREPARE bare_single AS UPDATE bare_item SET price = price + 1 WHERE id = $1;
PREPARE single AS UPDATE item SET price = price + 1 WHERE id = $1;
SELECT measure(name, round, 'session', VARIADIC ARRAY(SELECT format('EXECUTE %s(%s)', name, :rows - i) FROM generate_series(1, :writes) AS i))
FROM generate_series(1, :rounds) AS round, unnest('{bare_single, single}'::text[]) AS name ORDER BY round, name \gexec
:wait;

-- -------------------------------------------------------------------- latency

-- Measure the time from a commit until its result is visible.  With is_behind, count only changes that pass a backlog.
CREATE PROCEDURE change(what text, times int, is_behind boolean) LANGUAGE plpgsql AS $$
DECLARE
	began float;
	seconds float;
BEGIN
	-- Wait until the backlog is mapped.
	WHILE EXISTS (SELECT FROM ruststream_internal.change WHERE source_id IS NOT NULL) LOOP
		PERFORM pg_sleep(0.01);
		COMMIT;
	END LOOP;
	FOR i IN 1 .. times LOOP
		PERFORM pg_sleep(0.005 + random() * 0.02);
		UPDATE item SET title = what || i WHERE id = 1;
		COMMIT;
		began := date_part('epoch', clock_timestamp());
		WHILE NOT EXISTS (SELECT FROM listing WHERE id = 1 AND title = what || i) LOOP
		END LOOP;
		seconds := date_part('epoch', clock_timestamp()) - began;
		EXIT WHEN is_behind AND NOT EXISTS (SELECT FROM ruststream_internal.waiting WHERE lane = 'bulk')
			AND NOT EXISTS (SELECT FROM ruststream_internal.progress WHERE refresh_origin_xid IS NOT NULL);
		INSERT INTO measured VALUES (what, i, seconds);
	END LOOP;
END $$;
CALL change('idle', :changes, false);

:follow_category;
:wait;
UPDATE category SET name = upper(name);
CALL change('behind', :changes, true);
:wait;
DO $$ BEGIN
	ASSERT NOT EXISTS (SELECT FROM item AS i JOIN category AS c ON c.id = i.category_id FULL JOIN listing AS l ON l.id = i.id
		WHERE (i.title, c.name, i.price) IS DISTINCT FROM (l.title, l.category, l.price)), 'the listing is wrong';
END $$;
SELECT ruststream.unsubscribe(:'subscription');

-- ---------------------------------------------------------------- the figures

CREATE VIEW figures AS SELECT what, coalesce(round(value, digits) || unit, 'too short') AS figure FROM (VALUES
	('fill', figure('{fill}', '{set-based fill}'), 1, ''),
	('writer', figure('{writer}', '{bare writer}'), 2, ''),
	('catching up', figure('{writer, catching up}', '{bare writer, set-based update}'), 2, ''),
	('single', figure('{single}', '{bare_single}'), 2, ''),
	('empty', figure('{empty}') * 1e6 / :rows, 1, ' us'),
	('behind', figure('{behind}') * 1000, 1, ' ms'),
	('idle', figure('{idle}') * 1000, 2, ' ms')) AS f (what, value, digits, unit);
