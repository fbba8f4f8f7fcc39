-- The steps that upgrade what earlier releases have stored in MySQL or MariaDB.  Each statement commits separately.
--
-- Each step is a query that returns the statements to run, and no row if its object is up to date.  ../schema.c says
-- which changes need no step.

-- Version 5 has renamed the healthy state.
SELECT 'UPDATE ruststream_state SET state = ''ok'' WHERE state = ''running'''
FROM ruststream_state
WHERE state = 'running'
LIMIT 1;

-- Since version 5, create-queue gives the column published_at its role.  Its earlier tables have these names and the
-- old default, so this step precedes the next one.
SELECT CONCAT('UPDATE ruststream_queue SET published_at_column = ''published_at'' WHERE HEX(name) = ''',
	HEX(q.name), '''')
FROM ruststream_queue AS q
	JOIN information_schema.COLUMNS AS c ON CAST(c.TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
WHERE q.published_at_column IS NULL AND q.outcome_column = 'outcome' AND q.priority_column = 'priority'
	AND c.TABLE_SCHEMA = DATABASE() AND c.COLUMN_NAME = 'published_at'
	AND LOWER(c.EXTRA) NOT LIKE '%on update%'
	AND LOWER(CONVERT(c.COLUMN_DEFAULT USING utf8mb4))
		LIKE '%utc_timestamp(6) + interval timestampdiff(microsecond,%(6),sysdate(6)) microsecond)';

-- Version 5 has another default for the times of a queue (RS_MYSQL_CLOCK in catalog/catalog.h).  The old one is wrong
-- by an hour if the clocks change during an INSERT.  This ALTER TABLE does not copy the table.
SELECT CONCAT('ALTER TABLE `', REPLACE(q.name, '`', '``'), '` ALTER COLUMN `',
	REPLACE(CONVERT(c.COLUMN_NAME USING utf8mb4) COLLATE utf8mb4_bin, '`', '``'),
	'` SET DEFAULT (UTC_TIMESTAMP(6) + INTERVAL',
	' (MOD(TIMESTAMPDIFF(MICROSECOND, NOW(6), SYSDATE(6)) + 726e7, 18e8) - 6e7) MICROSECOND)')
FROM ruststream_queue AS q
	JOIN information_schema.COLUMNS AS c ON CAST(c.TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
	JOIN information_schema.TABLES AS t ON CAST(t.TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
WHERE c.TABLE_SCHEMA = DATABASE() AND t.TABLE_SCHEMA = DATABASE() AND t.TABLE_TYPE <> 'VIEW'
	AND CAST(c.COLUMN_NAME AS BINARY) IN (CAST(q.retry_after_column AS BINARY), CAST(q.published_at_column AS BINARY))
	AND LOWER(CONVERT(c.COLUMN_DEFAULT USING utf8mb4))
		LIKE '%utc_timestamp(6) + interval timestampdiff(microsecond,%(6),sysdate(6)) microsecond)';

-- Since version 5, no worker pauses a subscription.  One that a worker has paused must stay "failing", because alerts
-- ignore "paused", and its tasks have no marks.  The view recognizes it by a negative count, which resume raises to 0.
SELECT 'UPDATE ruststream_subscription SET resumed = -1 WHERE paused <> 0 AND pause_reason IS NOT NULL'
FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'ruststream_subscription' AND COLUMN_NAME = 'pause_reason';

SELECT 'ALTER TABLE ruststream_subscription DROP COLUMN pause_reason'
FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'ruststream_subscription' AND COLUMN_NAME = 'pause_reason';

-- Since version 5, the origin of a dead letter is spelled like its subscription's group, because redrive compares it
-- exactly.  Earlier, it had the row's spelling, so compare that in the collation of the column.
SELECT CONCAT('UPDATE ', queue, ' SET ', headers, ' = JSON_SET(', headers, ', ', path, ', ', origin, ')',
	' WHERE ', group_column, ' = ', dead_letter, ' AND CASE WHEN JSON_VALID(', headers, ') THEN',
	' CAST(CONVERT(JSON_UNQUOTE(JSON_EXTRACT(', headers, ', ''$."ruststream-origin-subscription"''))',
	' USING utf8mb4) AS BINARY) = X''', HEX(name), '''',
	' AND HEX(CONVERT(JSON_UNQUOTE(JSON_EXTRACT(', headers, ', ', path, ')) USING utf8mb4)) <> HEX(', origin, ')',
	' AND CONVERT(JSON_UNQUOTE(JSON_EXTRACT(', headers, ', ', path, ')) USING ', charset_name, ')',
	' COLLATE ', collation_name, ' = ', origin, ' END')
FROM (
	SELECT s.name, '''$."ruststream-origin-group"''' AS path,
		CONCAT('`', REPLACE(q.name, '`', '``'), '`') AS queue,
		CONCAT('`', REPLACE(q.group_column, '`', '``'), '`') AS group_column,
		CONCAT('`', REPLACE(q.headers_column, '`', '``'), '`') AS headers,
		CONCAT('_utf8mb4 X''', HEX(COALESCE(s.group_name, s.name)), '''') AS origin,
		CONCAT('_utf8mb4 X''', HEX(s.dead_letter), '''') AS dead_letter,
		CONVERT(g.CHARACTER_SET_NAME USING utf8mb4) COLLATE utf8mb4_bin AS charset_name,
		CONVERT(g.COLLATION_NAME USING utf8mb4) COLLATE utf8mb4_bin AS collation_name
	FROM ruststream_subscription AS s JOIN ruststream_queue AS q ON q.name = s.queue
		JOIN information_schema.COLUMNS AS g ON CAST(g.TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
		JOIN information_schema.COLUMNS AS h ON CAST(h.TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
	WHERE s.dead_letter IS NOT NULL AND g.TABLE_SCHEMA = DATABASE() AND h.TABLE_SCHEMA = DATABASE()
		AND CAST(g.COLUMN_NAME AS BINARY) = CAST(q.group_column AS BINARY) AND RIGHT(g.COLLATION_NAME, 3) = '_ci'
		AND CAST(h.COLUMN_NAME AS BINARY) = CAST(q.headers_column AS BINARY)) AS route
WHERE NOT EXISTS (SELECT 1 FROM ruststream_version WHERE version >= 5);

-- Since version 6, a queue that deletes its finished rows needs consent to cascades.  A stored one keeps its keys,
-- including those whose rule this account cannot read (CASCADING_KEYS in driver.c).
SELECT DISTINCT CONCAT('UPDATE ruststream_queue SET `cascade` = 1 WHERE HEX(name) = ''', HEX(q.name), '''')
FROM ruststream_queue AS q JOIN (
	SELECT REFERENCED_TABLE_NAME
	FROM (
		SELECT CONSTRAINT_SCHEMA, TABLE_NAME, CONSTRAINT_NAME, REFERENCED_TABLE_NAME, DELETE_RULE AS on_delete
		FROM information_schema.REFERENTIAL_CONSTRAINTS WHERE UNIQUE_CONSTRAINT_SCHEMA = DATABASE()
		UNION ALL SELECT CONSTRAINT_SCHEMA, TABLE_NAME, CONSTRAINT_NAME, REFERENCED_TABLE_NAME, NULL
		FROM information_schema.KEY_COLUMN_USAGE WHERE REFERENCED_TABLE_SCHEMA = DATABASE()) AS visible_key
	GROUP BY CONSTRAINT_SCHEMA, TABLE_NAME, CONSTRAINT_NAME, REFERENCED_TABLE_NAME
	HAVING MIN(on_delete) IS NULL OR MIN(on_delete) = 'CASCADE') AS k
	ON CAST(k.REFERENCED_TABLE_NAME AS BINARY) = CAST(q.name AS BINARY)
WHERE NOT EXISTS (SELECT 1 FROM ruststream_version WHERE version >= 6)
	AND (q.processed_at_column IS NULL OR q.retention_ms = 0);
