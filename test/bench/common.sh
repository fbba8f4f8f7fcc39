# Functions that several benchmarks share.  Source script/lib.sh first.
# shellcheck shell=bash

# start_bench_server [LANGUAGE..]: find these languages, build the extension, and start a server with the role bench.
start_bench_server() {
	choose_postgres
	want_build_tools
	install_missing
	need_languages "$@"
	make_work
	say "building for PostgreSQL $PG_MAJOR"
	copy_source "$WORK/source"
	build "$WORK/source" "$WORK/stage"

	start_bench_instance data "$WORK/stage"
}

# start_python_bench REQUIREMENT..: start a server that flushes its commits.  Install these packages and ours into venv.
start_python_bench() {
	start_bench_server python
	set_synchronous_commit on
	"$RUSTSTREAM_PYTHON" -m venv venv
	venv/bin/pip install -q --no-cache-dir "$@" 'psycopg[binary]' "$WORK/source/src/python"
	# Flush the files of the build now, so that the first commits do not wait for these writes.
	sync -f .
}

# Build the workers in Go.  Create River's tables and the function publish_to_river in the database extension.
install_river() {
	local directory=$WORK/source/test/bench/languages
	cp "$TOP/examples/workers/go/worker.go" "$directory"
	go build -C "$directory" -modcacherw -trimpath -o bench .
	PGDATABASE=extension "$directory/bench" migrate
	sql -d extension <<'SQL'
CREATE FUNCTION publish_to_river(first integer, last integer) RETURNS void LANGUAGE sql AS $$
	INSERT INTO river_job (kind, max_attempts, args)
	SELECT 'task', 25, jsonb_build_object('number', i) FROM generate_series(first, last) AS i;
	SELECT pg_notify('public.river_insert', '{"queue": "default"}');
$$;
SQL
}

# start_bench_instance NAME STAGE
start_bench_instance() {
	local libraries=ruststream
	# An earlier commit may have only one library.
	[ ! -e "$2$("$PG_CONFIG" --pkglibdir)/ruststream_derive.so" ] || libraries+=', ruststream_derive'
	start_server "$1" "$2" <<CONF
shared_preload_libraries = '$libraries'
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

# start_counted TITLE WORKERS COMMAND..: run a command that starts workers, and fail unless exactly so many handlers run
# at a time.  The queue needs enough tasks, whose handlers write to the table result.
#
# A lock on that table stops each handler at its first write, until the waiting sessions are counted.  So the check adds
# no cost per task, and all workers have started when this function returns.
start_counted() {
	local count session
	coproc LOCKER { sql -At -v workers="$2"; }
	session=$!
	say "BEGIN; LOCK result IN SHARE MODE; SELECT 'locked';" >&"${LOCKER[1]}"
	read -r -u "${LOCKER[0]}"
	"${@:3}"
	say "$(<"$TOP/test/bench/count_workers.sql")" >&"${LOCKER[1]}"
	read -r -u "${LOCKER[0]}" count
	say 'COMMIT; \q' >&"${LOCKER[1]}"
	wait "$session"
	[ "$count" -eq "$2" ] || die "$1: $count handlers run at a time instead of $2" \
		"$(tail "$WORK/tmp/worker.log" 2>/dev/null)"
}

# Print the ticks of CPU time of the server, including its processes that have exited.
server_ticks() {
	local postmaster pid fields children=() sum=0
	read -r postmaster <"$WORK/data/postmaster.pid"
	read -ra children <"/proc/$postmaster/task/$postmaster/children" || true
	for pid in "$postmaster" "${children[@]}"; do
		read -ra fields 2>/dev/null <"/proc/$pid/stat" || continue
		sum=$((sum + fields[13] + fields[14] + fields[15] + fields[16]))
	done
	say "$sum"
}

# Turn lines of cells with | between them into the rows of a table.
print_rows() { sed 's/|/ | /g; s/.*/| & |/'; }

# median_ratio FILE FILE: print the median of the rounds' ratios.  Each file has a line per round.
median_ratio() { paste "$1" "$2" | awk '{ printf "%.2f\n", $1 / $2 }' | median; }
