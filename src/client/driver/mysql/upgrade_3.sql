-- From version 2 to 3: coalescing and schedules.  Each statement can be repeated.

SET @ruststream_step = IF(
	(SELECT COUNT(*) FROM information_schema.columns WHERE table_schema = DATABASE()
		AND table_name = 'ruststream_subscription' AND column_name = 'catch_up') > 0,
	'DO 0',
	'ALTER TABLE ruststream_subscription
		ADD COLUMN `coalesce` TINYINT NOT NULL DEFAULT 0 CHECK (`coalesce` IN (0, 1)),
		ADD COLUMN schedule TEXT,
		ADD COLUMN catch_up TINYINT NOT NULL DEFAULT 0 CHECK (catch_up IN (0, 1))');
PREPARE ruststream_step FROM @ruststream_step;
EXECUTE ruststream_step;
DEALLOCATE PREPARE ruststream_step;

-- The current or next run of each schedule.  Both id and name are the subscription's name.
CREATE TABLE IF NOT EXISTS ruststream_schedule (
	id VARCHAR(190) NOT NULL PRIMARY KEY,
	name VARCHAR(190) NOT NULL,
	planned_by TEXT NOT NULL,
	run_at DATETIME NOT NULL,
	due DATETIME(6) NOT NULL,
	attempt INT NOT NULL,
	missed BIGINT NOT NULL,
	locked_until DATETIME,
	paused_at DATETIME(6),
	resumed_at DATETIME(6),
	KEY ruststream_schedule_due (name, due, id)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;

INSERT IGNORE INTO ruststream_version VALUES (3);
