# What test/bench/changes and test/bench/derive share.  Source script/lib.sh first, and set the array EXTENSION.
# Set the array PLAIN to measure that edition too.
# shellcheck shell=bash

# Build both editions, and start a server with the role bench.
start_bench_server() {
	choose_postgres
	want_build_tools
	install_missing
	make_work
	say "building for PostgreSQL $PG_MAJOR"
	copy_source "$WORK/source"
	build "$WORK/source" "$WORK/stage"
	as_server make -s -C "$WORK/source" PG_CONFIG="$PG_CONFIG" plain

	start_bench_instance data "$WORK/stage"
}

# start_bench_instance NAME STAGE
start_bench_instance() {
	start_server "$1" "$2" <<'CONF'
shared_preload_libraries = 'ruststream'
shared_buffers = 1GB
max_wal_size = 8GB
checkpoint_timeout = 1h
synchronous_commit = off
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

# create_database NAME: the database "plain" gets that edition, and any other the extension.
create_database() {
	sql -c "CREATE DATABASE $1 OWNER bench"
	sql -d "$1" -c 'GRANT EXECUTE ON FUNCTION pg_read_file(text), pg_read_file(text, bigint, bigint, boolean) TO bench'
	if [ "$1" = plain ]; then
		sql -d plain -U bench -o /dev/null -f "$WORK/source/ruststream.sql"
	else
		sql -d "$1" -c 'CREATE EXTENSION ruststream'
	fi
}

# run_file DATABASE FILE [ARGUMENT..]: run a file of test/bench with the variables that measure.sql needs.
run_file() {
	sql -d "$1" -U bench -At -v hertz="$(getconf CLK_TCK)" -v postmaster="$(head -n 1 "$WORK/data/postmaster.pid")" \
		-f "$WORK/source/test/bench/$2" "${@:3}"
}

# measure_edition DATABASE FILE ROWS ROUNDS WRITES CHANGES: write the figures to DATABASE.figures.
measure_edition() {
	say "measuring: $1"
	run_file "$1" "$2" -v rows="$3" -v rounds="$4" -v writes="$5" -v changes="$6" >"$1.figures"
	sql -c "DROP DATABASE $1 (FORCE)"
}

# compare_editions FILE: run a file that includes join.sql in each edition.
compare_editions() {
	# These measurements fill the log faster than autovacuum would clean it by default.
	sql -o /dev/null -c "ALTER SYSTEM SET autovacuum_naptime = '5s'" -c 'SELECT pg_reload_conf()'
	create_database extension
	measure_edition extension "$1" "${EXTENSION[@]}"
	if [ -v PLAIN ]; then
		create_database plain
		for _ in 1 2; do
			sql -d plain -U bench -c "CALL ruststream.work('1 h')" 2>>"$WORK/tmp/work.log" &
		done
		measure_edition plain "$1" "${PLAIN[@]}"
	fi
	sql -o /dev/null -c 'ALTER SYSTEM RESET autovacuum_naptime' -c 'SELECT pg_reload_conf()'
}

# Turn lines of cells with | between them into the rows of a table.
print_rows() { sed 's/|/ | /g; s/.*/| & |/'; }

# Print the figures of compare_editions.  Omit a row without figures.
print_comparison() {
	say
	say "PostgreSQL $(ask 'SHOW server_version'), $(nproc) cores; ${EXTENSION[0]} rows for the extension${PLAIN:+, ${PLAIN[0]} for the plain edition}"
	say
	say "| | extension |${PLAIN:+ plain edition |}"
	say "| --- | ---: |${PLAIN:+ ---: |}"
	paste -d '|' - extension.figures ${PLAIN:+plain.figures} <<'TITLES' | grep -v '^[^|]*|*$' | print_rows
fill / one set-based statement
the writer of a fifth of the rows / without a trigger
the same with catching up / the writer and one set-based statement
CPU of a single-row writer / without a trigger
CPU per key for an empty function of one key
a live change behind the mapped keys of all rows, median
commit to result, idle server, not flushed, median
the speed of an expensive function, 2 workers / 1
TITLES
}
