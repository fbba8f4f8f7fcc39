# Functions that several benchmarks share.  Source script/lib.sh first.  measure_join needs the array JOIN_SIZES.
# shellcheck shell=bash

# Build the extension, and start a server with the role bench.
start_bench_server() {
	choose_postgres
	want_build_tools
	install_missing
	make_work
	say "building for PostgreSQL $PG_MAJOR"
	copy_source "$WORK/source"
	build "$WORK/source" "$WORK/stage"

	start_bench_instance data "$WORK/stage"
}

# start_python_bench REQUIREMENT..: start a server that flushes its commits.  Install these packages and ours into venv.
start_python_bench() {
	want python3-venv /usr/lib/python3*/ensurepip/__init__.py
	start_bench_server
	set_synchronous_commit on
	/usr/bin/python3 -m venv venv
	venv/bin/pip install -q --no-cache-dir "$@" 'psycopg[binary]' "$WORK/source/src/python"
	# Flush the files of the build now, so that the first commits do not wait for these writes.
	sync -f .
}

# start_bench_instance NAME STAGE
start_bench_instance() {
	start_server "$1" "$2" <<'CONF'
shared_preload_libraries = 'ruststream'
shared_buffers = 1GB
max_wal_size = 8GB
checkpoint_timeout = 1h
synchronous_commit = off
max_prepared_transactions = 1
track_commit_timestamp = on
# If "script/bench derive peers" loads pg_trickle, it refreshes as often as it can, and stays in its mode.
pg_trickle.scheduler_interval_ms = 100
pg_trickle.auto_backoff = off
pg_trickle.refresh_strategy = differential
pg_trickle.differential_max_change_ratio = 0
# The triggers per statement of version 0.67 take quadratic time for an update.
pg_trickle.cdc_trigger_mode = row
CONF
	sql -c 'CREATE ROLE bench LOGIN IN ROLE pg_checkpoint, pg_read_all_data, pg_read_server_files'
}

# Build the commit EARLIER, and start its server on port 5433.
start_earlier_server() {
	as_server mkdir "$WORK/earlier"
	git -C "$TOP" archive "$EARLIER" | as_server tar -C "$WORK/earlier" -xf -
	build "$WORK/earlier" "$WORK/earlier_stage"
	PGPORT=5433 start_bench_instance earlier_data "$WORK/earlier_stage"
}

# create_database NAME
create_database() {
	sql -c "CREATE DATABASE $1 OWNER bench"
	sql -d "$1" -c 'GRANT EXECUTE ON FUNCTION pg_read_file(text), pg_read_file(text, bigint, bigint, boolean) TO bench'
	sql -d "$1" -c 'CREATE EXTENSION ruststream'
	# An earlier commit may have derive in the first extension.
	sql -d "$1" <<<"SELECT 'CREATE EXTENSION ruststream_derive' WHERE to_regproc('ruststream.derive') IS NULL \gexec"
}

# run_file DATABASE FILE [ARGUMENT..]: run a file of test/bench with the variables that measure.sql needs.
run_file() {
	sql -d "$1" -U bench -At -v hertz="$(getconf CLK_TCK)" -v postmaster="$(head -n 1 "$WORK/data/postmaster.pid")" \
		-f "$WORK/source/test/bench/$2" "${@:3}"
}

# measure_join FILE: run a file that includes join.sql, and keep its figures.
measure_join() {
	# These measurements fill the log faster than autovacuum would clean it by default.
	sql -o /dev/null -c "ALTER SYSTEM SET autovacuum_naptime = '5s'" -c 'SELECT pg_reload_conf()'
	create_database joined
	say 'measuring a join'
	run_file joined "$1" -v rows="${JOIN_SIZES[0]}" -v rounds="${JOIN_SIZES[1]}" -v writes="${JOIN_SIZES[2]}" \
		-v changes="${JOIN_SIZES[3]}" >join.figures
	sql -c 'DROP DATABASE joined (FORCE)'
	sql -o /dev/null -c 'ALTER SYSTEM RESET autovacuum_naptime' -c 'SELECT pg_reload_conf()'
}

# Turn lines of cells with | between them into the rows of a table.
print_rows() { sed 's/|/ | /g; s/.*/| & |/'; }

# Print the figures of measure_join.  Omit a row without figures.
print_join() {
	say
	say "PostgreSQL $(ask 'SHOW server_version'), $(nproc) cores; ${JOIN_SIZES[0]} rows"
	say
	say "| | extension |"
	say "| --- | ---: |"
	paste -d '|' - join.figures <<'TITLES' | grep -v '^[^|]*|*$' | print_rows
fill / one set-based statement
the writer of a fifth of the rows / without a trigger
the same with catching up / the writer and one set-based statement
CPU of a single-row writer / without a trigger
CPU per key for an empty function of one key
a live change behind the mapped keys of all rows, median
commit to result, idle server, not flushed, median
TITLES
}
