# Functions that the benchmarks on SQLite and MariaDB share.  Source script/lib.sh and common.sh first.
#
# The caller defines "query SQL", and these arrays:
#
#   SITUATIONS   the columns of the report
#   WORKERS      its rows, each as "NAME|TITLE|TASKS..", with a number of tasks for each situation
# shellcheck shell=bash

ROUNDS=3
DIVISOR=1 # of the numbers of tasks

want_laravel() {
	want php-cli /usr/bin/php
	want php-laravel-framework /usr/share/php/Illuminate/autoload.php
}

laravel() { as_server php -d opcache.enable_cli=1 "$BENCH/peers/laravel.php" "$@"; }

laravel_version() { dpkg-query -Wf '${source:Upstream-Version}' php-laravel-framework; }

# quietly COMMAND..: show the output of a command only if it fails.
quietly() { "$@" >"$WORK/tmp/output" 2>&1 || die "$* has failed: $(tail -n 30 "$WORK/tmp/output")"; }

# print_rate TASKS QUEUE: check that each task has run once and has left the queue.  Print the tasks per second.
# The first fifth is a warm-up.  The rows of a batch have the same time, so count only the rows after the start.
print_rate() {
	local start="(SELECT at FROM effect ORDER BY at LIMIT 1 OFFSET $(($1 / 5)))"
	[ "$(query "SELECT COUNT(*) = $1 AND COUNT(DISTINCT job) = $1 FROM effect")" = 1 ] ||
		die 'not every task has exactly one result'
	[ "$(query "SELECT COUNT(*) FROM $2")" = 0 ] || die "tasks remain in $2"
	query "SELECT CAST(ROUND(COUNT(*) / (MAX(at) - $start)) AS INTEGER) FROM effect WHERE at > $start" |
		grep -E '^[0-9]+$' || die 'too few tasks for a rate'
}

# take_turns SITUATION: call "measure NAME TASKS" for each round and worker, and save the rates that it prints.
# SITUATION is an index of SITUATIONS.
take_turns() {
	local round worker name sizes
	mkdir -p "rates/$1"
	for round in $(seq "$ROUNDS"); do
		printf '%s' "${SITUATIONS[$1]}, round $round of $ROUNDS:"
		for worker in "${WORKERS[@]}"; do
			name=${worker%%|*}
			read -ra sizes <<<"${worker##*|}"
			printf ' %s ' "$name"
			measure "$name" $((sizes[$1] / DIVISOR)) >>"rates/$1/$name"
			printf '%s' "$(tail -n 1 "rates/$1/$name")"
		done
		say
	done
}

# print_table TITLE PEER..: print the median rates, with the ratios to these workers in parentheses.
print_table() {
	local worker name row situation rate peer ratios
	say
	say "| $1 |$(printf ' %s |' "${SITUATIONS[@]}")"
	say "| --- |$(printf ' ---: |%.0s' "${SITUATIONS[@]}")"
	for worker in "${WORKERS[@]}"; do
		IFS='|' read -r name row _ <<<"$worker"
		for situation in "${!SITUATIONS[@]}"; do
			rate=$(median <"rates/$situation/$name" | sed -E 's/([0-9])([0-9]{3})$/\1,\2/')
			ratios=
			for peer in "${@:2}"; do
				ratios+=${ratios:+, }$(median_ratio "rates/$situation/$name" "rates/$situation/$peer")
			done
			row+="|$rate ($ratios)"
		done
		say "$row"
	done | print_rows
	say
}
