# shellcheck shell=bash
# The steps that both counts of instructions need.

# Install the tools, and copy the source.
begin_work() {
	choose_postgres
	want_build_tools
	want valgrind /usr/bin/valgrind /usr/include/valgrind/callgrind.h
	install_missing
	make_work "$(memory_directory)"
	copy_source "$WORK/source"
}

# compile NAME..: build each NAME.c of this directory as a library of the server, in LIBRARIES.
compile() {
	local name
	for name in "$@"; do
		as_server cc -O2 -shared -fPIC -DWARM_UP="$WARM_UP" -DPERIOD="${PERIOD:-0}" -D_GNU_SOURCE \
			-I"$("$PG_CONFIG" --includedir-server)" -I"$("$PG_CONFIG" --includedir)" \
			-o "$LIBRARIES/$name.so" "$WORK/source/test/bench/instructions/$name.c"
	done
}

# restart_in_callgrind DIRECTORY: restart the server, so that its processes can write profiles to this directory.
restart_in_callgrind() {
	stop_server data
	as_server mkdir -p "$1"
	as_server env LD_PRELOAD="$LIBRARIES/slow_clock.so" valgrind -q --tool=callgrind --instr-atstart=no --vgdb=no \
		--callgrind-out-file="$1/%p" "$PG_BIN/postgres" -D "$WORK/data" >>"$WORK/data/server.log" 2>&1 &
	until "$PG_BIN/pg_isready" -q; do
		kill -0 $! || die "the server has not started: $(cat "$WORK/data/server.log")"
		sleep 0.5
	done
}
