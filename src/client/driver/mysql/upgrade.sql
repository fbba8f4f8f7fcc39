-- The steps that upgrade what earlier releases have stored in MySQL or MariaDB.  Each statement commits separately.
--
-- Each step is a query that returns the statements to run, and no row if its object is up to date.  ../schema.c says
-- which changes need no step.

-- Version 2 has renamed the healthy state.
SELECT 'UPDATE ruststream_state SET state = ''ok'' WHERE state = ''running'''
FROM ruststream_state
WHERE state = 'running'
LIMIT 1;

-- Since version 2, create-queue gives the column published_at its role.  Its earlier tables have these names and the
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

-- Version 2 has another default for the times of a queue (RS_MYSQL_CLOCK in catalog/catalog.h).  The old one is wrong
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

-- Since version 3, no worker pauses a subscription.  One that a worker has paused must stay "failing", because alerts
-- ignore "paused", and its tasks have no marks.  The view recognizes it by a negative count, which resume raises to 0.
SELECT 'UPDATE ruststream_subscription SET resumed = -1 WHERE paused <> 0 AND pause_reason IS NOT NULL'
FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'ruststream_subscription' AND COLUMN_NAME = 'pause_reason';

SELECT 'ALTER TABLE ruststream_subscription DROP COLUMN pause_reason'
FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'ruststream_subscription' AND COLUMN_NAME = 'pause_reason';
