-- The queue of mysql_loop.c, and the table into which each task inserts a row.
CREATE TABLE jobs (
	id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY,
	payload TEXT NOT NULL
) ENGINE = InnoDB;
CREATE TABLE effect (
	job BIGINT NOT NULL,
	payload TEXT NOT NULL,
	-- db-scheduler has a pool of connections, so its handler writes the id of its thread instead.
	worker BIGINT NOT NULL DEFAULT (CONNECTION_ID()),
	at DECIMAL(17, 6) NOT NULL DEFAULT (UNIX_TIMESTAMP(NOW(6)))
) ENGINE = InnoDB;
