-- The steps that upgrade what earlier releases have stored in SQLite.  They run in the transaction of install.
--
-- Each step is a query that returns the statements to run, and no row if its object is up to date.  ../schema.c says
-- which changes need no step.

-- Version 5 has renamed the healthy state.
SELECT 'UPDATE ruststream_state SET state = ''ok'' WHERE state = ''running'''
WHERE EXISTS (SELECT 1 FROM ruststream_state WHERE state = 'running');

-- Version 5 has another expression for {due} (core/template.c).  No claim uses an index with the old one, and two
-- versions of SQLite can disagree about its entries.  So rebuild such an index under its name, which a migration may
-- have chosen.  Only drop it if the table already has the new index.
WITH from_column AS (
	SELECT name, rtrim(sql, char(9, 10, 13, 32)) AS sql,
		substr(sql, instr(sql, 'ifnull(julianday(') + length('ifnull(julianday(')) AS rest
	FROM sqlite_schema
	WHERE type = 'index' AND instr(sql, ', 9e9) ELSE 9e9 END') > 0
), with_column AS (
	SELECT name, sql, substr(rest, 1, instr(rest, '), 9e9) ELSE 9e9 END') - 1) AS due FROM from_column
), rewritten AS (
	SELECT name, sql AS old, replace(sql,
		replace('substr(@, 5, 1) = ''-'' THEN ifnull(julianday(@), 9e9) ELSE 9e9 END', '@', due),
		replace('substr(@, 5, 1) <> ''-'' THEN 9e9 WHEN instr(@, ''.'') = 0 THEN ifnull(julianday(@), 9e9)'
			|| ' ELSE ifnull(julianday(substr(@, 1, instr(@, ''.''))'
			|| ' || substr(substr(@, instr(@, ''.''), 4) + 1.00025, 3, 4)'
			|| ' || ltrim(substr(@, instr(@, ''.'') + 1), ''0123456789'')), 9e9) END', '@', due)) AS new
	FROM with_column
)
SELECT printf('DROP INDEX "%w"; %s', name, iif(
	EXISTS (SELECT 1 FROM sqlite_schema WHERE substr(sql, instr(sql, ' ON ')) = substr(new, instr(new, ' ON '))),
	'', new))
FROM rewritten
WHERE new <> old;

-- Since version 5, create-queue gives the column published_at its role.  The old constraint identifies its earlier
-- tables, so this step precedes the next one.
SELECT printf('UPDATE ruststream_queue SET published_at_column = ''published_at'' WHERE name = %Q', q.name)
FROM ruststream_queue AS q JOIN sqlite_schema AS t ON t.type = 'table' AND t.name = q.name COLLATE NOCASE
WHERE q.published_at_column IS NULL
	AND t.sql GLOB '*ruststream_retry_after_must_be_iso_8601_text*julianday(retry_after) IS NOT NULL*'
	AND EXISTS (SELECT 1 FROM pragma_table_info(t.name) WHERE name = 'published_at' AND type LIKE 'datetime');

-- Version 5 has another constraint on retry_after (catalog/create_queue.c), which accepts each row that the old one
-- accepts.  ALTER TABLE cannot change a constraint, so edit the definition, as SQLite's page about ALTER TABLE
-- describes.  The new schema_version makes other connections read the definition again.
SELECT printf('PRAGMA writable_schema = on; UPDATE sqlite_schema SET sql = replace(sql, %Q, %Q) WHERE name IN (%s);'
		|| ' PRAGMA schema_version = %d; PRAGMA writable_schema = reset',
	'''-'' AND julianday(retry_after) IS NOT NULL',
	'''-'' AND julianday(replace(retry_after,''.999'',''.9990'')) IS NOT NULL',
	names, (SELECT schema_version + 1 FROM pragma_schema_version))
FROM (
	SELECT group_concat(quote(name)) AS names
	FROM sqlite_schema
	WHERE type = 'table'
		AND sql GLOB '*ruststream_retry_after_must_be_iso_8601_text*''-'' AND julianday(retry_after) IS NOT NULL*')
WHERE names IS NOT NULL;

-- Since version 5, no worker pauses a subscription.  With writable_schema, a broken view or trigger of the application
-- does not fail the ALTER TABLE.
SELECT 'PRAGMA writable_schema = on; ALTER TABLE ruststream_subscription DROP COLUMN pause_reason'
FROM pragma_table_info('ruststream_subscription')
WHERE name = 'pause_reason';

-- Since version 5, deliveries_per_commit is NULL by default.  Stored rows keep their values.  Edit the definition as
-- for retry_after.  A schema tool may have spelled it differently, so replace all between the name and the comma.
WITH definition AS (
	SELECT sql, instr(sql, 'deliveries_per_commit') AS name_at
	FROM sqlite_schema AS t, pragma_table_info('ruststream_subscription') AS c
	WHERE t.name = 'ruststream_subscription' AND c.name = 'deliveries_per_commit' AND c."notnull"
)
SELECT printf('PRAGMA writable_schema = on; UPDATE sqlite_schema SET sql = %Q'
		|| ' WHERE name = ''ruststream_subscription''; PRAGMA schema_version = %d; PRAGMA writable_schema = reset',
	substr(sql, 1, name_at + length('deliveries_per_commit') - 1)
		|| trim(substr(sql, name_at + length('deliveries_per_commit'), 1)) || ' INTEGER'
		|| substr(sql, name_at + instr(substr(sql, name_at), ',') - 1),
	(SELECT schema_version + 1 FROM pragma_schema_version))
FROM definition;

-- Since version 5, the origin of a dead letter is spelled like its subscription's group, because redrive compares it
-- exactly.  Earlier, it had the row's spelling, which can differ if the column ignores case.
SELECT printf('UPDATE "%w" SET "%w" = json_set("%w", %Q, %Q) WHERE "%w" = %Q AND CASE WHEN json_valid("%w") THEN'
		|| ' json_extract("%w", %Q) = %Q AND nullif(json_extract("%w", %Q), %Q) = %Q COLLATE NOCASE END',
	queue, headers, headers, path, origin, group_column, dead_letter, headers,
	headers, '$."ruststream-origin-subscription"', name, headers, path, origin, origin)
FROM (
	SELECT s.name, s.queue, s.dead_letter, coalesce(s.group_name, s.name) AS origin, q.group_column,
		q.headers_column AS headers, '$."ruststream-origin-group"' AS path
	FROM ruststream_subscription AS s JOIN ruststream_queue AS q ON q.name = s.queue
		JOIN sqlite_schema AS t ON t.type = 'table' AND t.name = q.name COLLATE NOCASE
	WHERE s.dead_letter IS NOT NULL AND t.sql LIKE '%nocase%'
		AND (SELECT count(*) FROM pragma_table_info(t.name) WHERE name IN (q.group_column, q.headers_column)) = 2)
WHERE NOT EXISTS (SELECT 1 FROM ruststream_version WHERE version >= 5);

-- Since version 6, a queue that deletes its finished rows needs consent to cascades.  A stored one keeps its keys.
SELECT printf('UPDATE ruststream_queue SET "cascade" = 1 WHERE name = %Q', q.name)
FROM ruststream_queue AS q
WHERE NOT EXISTS (SELECT 1 FROM ruststream_version WHERE version >= 6)
	AND (q.processed_at_column IS NULL OR q.retention_ms = 0)
	AND EXISTS (SELECT 1 FROM sqlite_schema AS t, pragma_foreign_key_list(t.name, 'main') AS k
		WHERE t.type = 'table' AND k."table" = q.name COLLATE NOCASE AND k.on_delete = 'CASCADE');
