-- The columns and indexes that db-scheduler needs without priorities.
CREATE TABLE scheduled_tasks (
	task_name VARCHAR(100) NOT NULL,
	task_instance VARCHAR(100) NOT NULL,
	task_data BLOB,
	execution_time DATETIME(6) NOT NULL,
	picked BOOLEAN NOT NULL,
	picked_by VARCHAR(50),
	last_success DATETIME(6),
	last_failure DATETIME(6),
	consecutive_failures INT,
	last_heartbeat DATETIME(6),
	version BIGINT NOT NULL,
	PRIMARY KEY (task_name, task_instance),
	INDEX (execution_time),
	INDEX (last_heartbeat)
);
