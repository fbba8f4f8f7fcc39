# Compare both editions with other queues for PostgreSQL.  script/bench sources this file, and starts the server.
# shellcheck shell=bash

PEER_CONCURRENCIES=(1 4 16)
GRAPHILE='graphile-worker, completing in batches'
RIVER_TX='River, completing in the transaction'

# The rows of the tables.  A row has these fields:
#
#   table     "single", "shared" or "node", which compare_peers prints
#   side      "ours" or "peer".  The ratios refer to the fastest peer in the same table and column.  In the table
#             "node", this field has the title of the peer to which they refer.
#   title
#   database
#   queue     the branch of postgres.sql that fills the queue
#   warm-up   the seconds before the measurement.  Node.js needs more, because it compiles code that has run often.
#   command   runs in a copy of this directory until SIGTERM, with the concurrency as its last argument.  If there is
#             no command, the extension's workers run the tasks.
PEER_ROWS=(
	'single|ours|extension|extension|default|0.2|'
	'single|ours|plain SQL edition|plain|default|0.2|./ruststream work postgresql:///plain --workers'
	"single|peer|$GRAPHILE|extension|graphile|1|node graphile.mjs"
	'single|peer|River, completing in batches|extension|river|0.2|../languages/bench river'
	"single|peer|$RIVER_TX|extension|river|0.2|../languages/bench river_tx"
	'single|peer|pg-boss, completing in the transaction|extension|pg_boss|1|node pg_boss.mjs 1'
	"shared|ours|extension, \`deliveries_per_commit => 50\`|extension|shared|0.2|"
	"shared|peer|pg-boss, \`batchSize: 50\`|extension|pg_boss|1|node pg_boss.mjs 50"
	"node|$GRAPHILE|Node.js, \`defer\`|extension|node|1|node ruststream.mjs defer"
	"node|$GRAPHILE|Node.js, the pool|extension|node|1|node ruststream.mjs pool"
	"node|$RIVER_TX|Node.js, a transaction|extension|node|1|node ruststream.mjs transaction"
	"node|$GRAPHILE|Node.js, \`defer\`, plain SQL edition|plain|node|1|node ruststream.mjs defer"
	"node|$GRAPHILE|Node.js, the pool, plain SQL edition|plain|node|1|node ruststream.mjs pool"
	"node|$RIVER_TX|Node.js, a transaction, plain SQL edition|plain|node|1|node ruststream.mjs transaction"
)

# Keep only the rows and the column that the goals of the package for Node.js need.
select_node_goals() {
	PEER_CONCURRENCIES=(16)
	mapfile -t PEER_ROWS < <(printf '%s\n' "${PEER_ROWS[@]}" | grep -F -e "|$GRAPHILE|" -e "|$RIVER_TX|")
}

# run_npm DIRECTORY COMMAND..
run_npm() { env -C "$1" npm "${@:2}" --no-audit --no-fund --no-update-notifier --loglevel=error >/dev/null; }

# Install the peers and our package for Node.js into the temporary directory, and create their tables.
install_peers() {
	local -x PGDATABASE=extension
	ln -s "$PROGRAM" "$BENCH/peers/ruststream"
	install_river
	run_npm "$WORK/source/src/node" pack --pack-destination "$WORK/tmp"
	run_npm "$BENCH/peers" ci --ignore-scripts
	run_npm "$BENCH/peers" install --ignore-scripts --no-save "$WORK"/tmp/pg-ruststream-*.tgz
	node "$BENCH/peers/graphile.mjs" migrate
	node "$BENCH/peers/pg_boss.mjs" migrate
	node "$BENCH/peers/ruststream.mjs" migrate
	PGDATABASE=plain node "$BENCH/peers/ruststream.mjs" migrate
}

# start_peer COMMAND CONCURRENCY: start a row's worker.  Sets PEER_JOB, if the worker is a program.
start_peer() {
	local words
	read -ra words <<<"$1"
	PEER_JOB=
	sql -o /dev/null -c 'SELECT ruststream.resume(name) FROM ruststream.subscriptions'
	[ -n "$1" ] || return 0
	# graphile-worker would log a line per task.
	NO_LOG_SUCCESS=1 env -C "$BENCH/peers" "${words[@]}" "$2" >"$WORK/tmp/worker.log" 2>&1 &
	PEER_JOB=$!
}

stop_peer() {
	if [ -n "$PEER_JOB" ]; then
		kill "$PEER_JOB" || true
		wait "$PEER_JOB" || die "the worker has failed: $(cat "$WORK/tmp/worker.log")"
	fi
	sql -o /dev/null -c 'SELECT ruststream.pause(name) FROM ruststream.subscriptions'
}

# measure_peer ROW CONCURRENCY BACKLOG: print the tasks per second, the server's microseconds per task, and the number
# of tasks that have run.
measure_peer() {
	local title queue warm_up command began ended ticks
	local -x PGDATABASE
	IFS='|' read -r _ _ title PGDATABASE queue warm_up command <<<"$1"
	sql -o /dev/null -v queue="$queue" -v workers="$2" -v tasks="$3" -f "$BENCH/peers/postgres.sql"
	start_counted "$title" "$2" start_peer "$command" "$2"

	sleep "$warm_up"
	ticks=$(server_ticks) began=$EPOCHREALTIME
	sleep "$PEER_SECONDS"
	ticks=$(($(server_ticks) - ticks)) ended=$EPOCHREALTIME
	stop_peer

	sql -At -F ' ' -c "SELECT round(measured / ($ended - $began)),
			round($ticks * 1e6 / $(getconf CLK_TCK) / greatest(measured, 1)), total
		FROM (SELECT count(*) FILTER (WHERE at BETWEEN to_timestamp($began) AND to_timestamp($ended)) AS measured,
			count(*) AS total, count(DISTINCT task) AS tasks FROM result) AS counts
		WHERE total = tasks" | grep . || die "$title: a task has two results"
}

# record_peer INDEX CONCURRENCY: add a round to the files of that cell.
record_peer() {
	local cell=peers/$1.$2 backlog=$PEER_BACKLOG rate cpu total
	[ ! -e "peers/$1.backlog" ] || backlog=$(<"peers/$1.backlog")
	# A measurement counts only if no worker has run out of tasks.  The margin covers the tasks that are fetched ahead.
	while :; do
		measure_peer "${PEER_ROWS[$1]}" "$2" "$backlog" >peers/last
		read -r rate cpu total <peers/last
		[ $((total + 1000)) -gt "$backlog" ] || break
		backlog=$((backlog * 3))
	done
	[ "$rate" -gt 0 ] || die "no task has run during the measurement: ${PEER_ROWS[$1]}"
	say "$backlog" >"peers/$1.backlog"
	say "$rate" >>"$cell.rate"
	say "$cpu" >>"$cell.cpu"
}

# best_peer ROW CONCURRENCY: print the index of the peer to which a row's ratio refers.
best_peer() {
	local i table side
	IFS='|' read -r table side _ <<<"$1"
	for i in "${!PEER_ROWS[@]}"; do
		case ${PEER_ROWS[i]} in
		"$table|peer|"* | *"|peer|$side|"*) say "$(median <"peers/$i.$2.rate") $i" ;;
		esac
	done | sort -n | tail -n 1 | cut -d ' ' -f 2
}

# print_peers TABLE FIGURE HEADING: print a table.  FIGURE is "rate" or "cpu".  The TABLE "*" has all rows.
print_peers() {
	local i table title concurrency cell peer cells=$3 rule='| --- |'
	[[ $1 = '*' || " ${PEER_ROWS[*]}" = *" $1|"* ]] || return 0
	for concurrency in "${PEER_CONCURRENCIES[@]}"; do
		cells+="|$concurrency at a time" rule+=' ---: |'
	done
	say
	print_rows <<<"$cells"
	say "$rule"
	for i in "${!PEER_ROWS[@]}"; do
		IFS='|' read -r table _ title _ <<<"${PEER_ROWS[i]}"
		[[ $1 = '*' || $1 = "$table" ]] || continue
		cells=$title
		for concurrency in "${PEER_CONCURRENCIES[@]}"; do
			cell=peers/$i.$concurrency.$2
			cells+="|$(median <"$cell")"
			[ "$2" = rate ] || continue
			peer=$(best_peer "${PEER_ROWS[i]}" "$concurrency")
			cells+=" ($(median_ratio "$cell" "peers/$peer.$concurrency.rate"))"
		done
		print_rows <<<"$cells"
	done
}

# Measure all rows in turns, and print their tables.
compare_peers() {
	local round concurrency i title
	mkdir peers
	for round in $(seq "$ROUNDS"); do
		say "peers, round $round of $ROUNDS"
		for concurrency in "${PEER_CONCURRENCIES[@]}"; do
			for i in "${!PEER_ROWS[@]}"; do
				record_peer "$i" "$concurrency"
			done
		done
	done

	say
	say "PostgreSQL $(ask 'SHOW server_version'), Node.js $(node --version), $(nproc) cores; every round:"
	for i in "${!PEER_ROWS[@]}"; do
		IFS='|' read -r _ _ title _ <<<"${PEER_ROWS[i]}"
		say "  $title: $(for concurrency in "${PEER_CONCURRENCIES[@]}"; do
			xargs <"peers/$i.$concurrency.rate"
		done | paste -s -d ';' | sed 's/;/; /g')"
	done
	print_peers single rate 'tasks per second, with a commit for each write'
	print_peers shared rate 'tasks per second, up to 50 per commit'
	print_peers node rate 'tasks per second, our package for Node.js'
	print_peers '*' cpu "the server's CPU per task, µs"
	say
}
