-- From version 1 to 2: batches.
--
-- ALTER TABLE is atomic, and commits implicitly.  Skip it if the column exists, as it does in a new
-- installation or after an interrupted upgrade.

SET @ruststream_step = IF(
	(SELECT COUNT(*) FROM information_schema.columns WHERE table_schema = DATABASE()
		AND table_name = 'ruststream_subscription' AND column_name = 'batch_size') > 0,
	'DO 0',
	'ALTER TABLE ruststream_subscription
		ADD COLUMN batch_size INT COMMENT ''the maximum number of rows per handler call'' CHECK (batch_size BETWEEN 1 AND 10000),
		ADD CONSTRAINT `batch_size cannot be combined with transactional = on`
			CHECK (batch_size IS NULL OR transactional IS NULL OR transactional <> ''on'')');
PREPARE ruststream_step FROM @ruststream_step;
EXECUTE ruststream_step;
DEALLOCATE PREPARE ruststream_step;

INSERT IGNORE INTO ruststream_version VALUES (2);
