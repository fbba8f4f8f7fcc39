-- From version 2 to 3, in one transaction: coalescing and schedules.

ALTER TABLE ruststream_subscription ADD COLUMN coalesce INTEGER NOT NULL DEFAULT 0 CHECK (coalesce IN (0, 1));
ALTER TABLE ruststream_subscription ADD COLUMN schedule TEXT;
ALTER TABLE ruststream_subscription ADD COLUMN catch_up INTEGER NOT NULL DEFAULT 0 CHECK (catch_up IN (0, 1));

-- The current or next run of each schedule.  Both id and name are the subscription's name.
CREATE TABLE ruststream_schedule (
	id TEXT NOT NULL PRIMARY KEY,
	name TEXT NOT NULL,
	planned_by TEXT NOT NULL,
	run_at TEXT NOT NULL,
	due TEXT NOT NULL,
	attempt INTEGER NOT NULL,
	missed INTEGER NOT NULL,
	locked_until TEXT,
	paused_at TEXT,
	resumed_at TEXT
);

CREATE INDEX ruststream_schedule_due ON ruststream_schedule (name, due, id);

UPDATE ruststream_version SET version = 3;
