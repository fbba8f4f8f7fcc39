# Concurrent first calls of derive wait for each other only if they have the same target.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE SCHEMA north CREATE TABLE item (id int PRIMARY KEY);
	CREATE SCHEMA south CREATE TABLE item (id int PRIMARY KEY);
	CREATE MATERIALIZED VIEW north.total AS SELECT count(*) FROM north.item;
	CREATE MATERIALIZED VIEW south.total AS SELECT count(*) FROM south.item;
}

teardown
{
	SET client_min_messages = error;
	DROP SCHEMA north, south CASCADE;
}

session first
setup { SET client_min_messages = error; BEGIN; }
step north { SELECT ruststream.derive('north.total', workers => 0); }
step commit { COMMIT; }

session second
setup { SET client_min_messages = error; }
step south { SELECT ruststream.derive('south.total', workers => 0); }
step again { SELECT ruststream.derive('north.total', workers => 0); }
step status { SELECT subscription, state FROM ruststream.status WHERE subscription ~ 'total' ORDER BY 1; }

permutation north south again commit status
