# Results in TAP, for tests in shell whose steps depend on each other.
# shellcheck shell=bash

CHECKS=${CHECKS:-0}

# check NAME COMMAND..: report the command as one test.  If it fails, show its output and exit.
check() {
	local output
	CHECKS=$((CHECKS + 1))
	if output=$("${@:2}" 2>&1); then
		echo "ok $CHECKS - $1"
	else
		tail -n 40 <<<"$output" | sed 's/^/# /'
		echo "not ok $CHECKS - $1"
		exit 1
	fi
}
