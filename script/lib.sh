# Functions that the scripts share: install packages, build a private copy, and start
# temporary servers.  Source this file in bash with errexit, nounset and pipefail.
#
# Apart from installed packages, the scripts change nothing on the machine.  They do not
# start or use the machine's own servers.  All files are in one directory, which is
# removed at exit.
#
# If the caller is root, the servers run as the user postgres, or as nobody if that user does
# not exist.  Otherwise they run as the caller.
# shellcheck shell=bash

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)

# --help prints the comment at the beginning of a script.
for word in "$@"; do
	case $word in
	-h | --help)
		sed -nE '2,/^[^#]/ s/^# ?//p' "$0"
		exit
		;;
	esac
done

# Do not use the caller's connection settings.
GIVEN_PG_CONFIG=${PG_CONFIG:-}
unset "${!PG@}"
# PostgreSQL's test modules unset LC_ALL.  Without LANG, their databases would have no encoding.
export LC_ALL=C.UTF-8 LANG=C.UTF-8 PGAPPNAME=ruststream

say() { printf '%s\n' "$*"; }
warn() { printf '%s\n' "$*" >&2; }
die() {
	warn "error: $*"
	exit 1
}

# refuse [WORD..]: fail if there is an argument that the script does not know.
refuse() {
	[ $# -eq 0 ] || die "unknown argument: $1 (see $0 --help)"
}

# COMMAND | show_progress: print a dot per second until a silent command has finished.
show_progress() {
	while read -rt 1 || [ $? -gt 128 ]; do printf .; done
	say
}

# ---------------------------------------------------------------- packages

as_root() {
	if [ "$(id -u)" -eq 0 ]; then
		"$@"
	elif command -v sudo >/dev/null; then
		sudo "$@"
	else
		die "packages are missing; run as root or install sudo: $*"
	fi
}

source "$TOP/script/languages.sh"

MISSING=()
APT_UPDATED=

# want PACKAGE PATH..: install_missing installs the package unless every path exists.
want() {
	local package=$1 path
	shift
	for path in "$@"; do
		if ! [ -e "$path" ]; then
			[[ " ${MISSING[*]} " = *" $package "* ]] || MISSING+=("$package")
			return
		fi
	done
}

apt_update() {
	[ -z "$APT_UPDATED" ] || return 0
	APT_UPDATED=yes
	say 'Updating the package lists ...'
	as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq update ||
		warn 'apt-get update failed; continuing with the existing package lists'
}

# install_without_servers PACKAGE..: install packages as root, without creating a cluster, and
# without starting or stopping a service.  The packages' scripts find programs in their PATH that
# do nothing, so no configuration has to be changed and restored.
# shellcheck disable=SC2317  # install_missing passes it to another shell
install_without_servers() {
	local idle program status=0
	idle=$(mktemp -d /var/lib/ruststream.XXXXXX) || return
	for program in pg_createcluster invoke-rc.d deb-systemd-invoke; do
		install /dev/stdin "$idle/$program" <<<'#!/bin/sh' || return
	done
	DEBIAN_FRONTEND=noninteractive apt-get -y -o DPkg::Lock::Timeout=300 \
		-o DPkg::Path="$idle:/usr/sbin:/usr/bin:/sbin:/bin" \
		install --no-install-recommends --no-remove "$@" || status=$?
	rm -r "$idle"
	for program in pgbouncer pgpool2 prometheus redis-server; do
		if [[ " $* " = *" $program "* && -e /etc/init.d/$program ]]; then
			update-rc.d "$program" disable || status=$?
		fi
	done
	return "$status"
}

# Say which packages are missing, and install them.
install_missing() {
	local log
	[ ${#MISSING[@]} -gt 0 ] || return 0
	say "Installing with apt-get: ${MISSING[*]}"
	apt_update
	log=$(mktemp)
	# The installation has its own session, so it finishes if this script is interrupted.  Otherwise
	# the next run of apt-get would configure the remaining packages, and start their servers.
	if ! { as_root setsid --fork --wait bash -c "$(declare -f install_without_servers)"'
		install_without_servers "$@"' - "${MISSING[@]}" >"$log" 2>&1 </dev/null; } | show_progress; then
		tail -n 40 "$log" >&2
		rm -f "$log"
		die 'could not install the packages'
	fi
	rm -f "$log"
	MISSING=()
}

# Print the URL from which this machine gets Debian, or nothing if apt does not know it.
mirror() {
	# shellcheck disable=SC2016  # the format is apt's
	apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' \
		'Label: Debian' 2>/dev/null | head -n 1
}

# Choose the PostgreSQL version: the one of PG_CONFIG, otherwise the newest installed one,
# otherwise that of the distribution.  Sets PG_CONFIG, PG_MAJOR and PG_BIN.  Call
# install_missing before using them.
choose_postgres() {
	local version lib
	PG_CONFIG=$GIVEN_PG_CONFIG
	PG_MAJOR=
	if [ -n "$PG_CONFIG" ]; then
		PG_MAJOR=$("$PG_CONFIG" --version | sed -E 's/^[^0-9]*([0-9]+).*/\1/')
		PG_BIN=$("$PG_CONFIG" --bindir)
		return
	fi
	for version in 19 18 17 16 15; do
		if [ -x "/usr/lib/postgresql/$version/bin/postgres" ]; then
			PG_MAJOR=$version
			break
		fi
	done
	if [ -z "$PG_MAJOR" ]; then
		apt_update
		PG_MAJOR=$(apt-cache depends postgresql |
			sed -nE 's/.*Depends: postgresql-([0-9]+)$/\1/p' | head -n 1)
		[ -n "$PG_MAJOR" ] || die 'no PostgreSQL found, neither installed nor among the packages'
	fi
	lib=/usr/lib/postgresql/$PG_MAJOR
	PG_BIN=$lib/bin
	PG_CONFIG=$PG_BIN/pg_config
	want "postgresql-$PG_MAJOR" "$PG_BIN/postgres" "$PG_BIN/pg_ctl" "$PG_BIN/pgbench"
	want "postgresql-client-$PG_MAJOR" "$PG_BIN/psql"
	want "postgresql-server-dev-$PG_MAJOR" "/usr/include/postgresql/$PG_MAJOR/server/postgres.h"
}

# Fail unless the chosen PostgreSQL has Citus, which Debian does not package.
need_citus() {
	[ -e "$("$PG_CONFIG" --sharedir)/extension/citus.control" ] ||
		die "Citus is not installed for PostgreSQL $PG_MAJOR. " \
			"Install it, or set PG_CONFIG to an installation that has it."
}

# The packages for tests that start a MariaDB server.  They contain the programs, but no service.
want_mariadb() {
	want mariadb-server-core /usr/sbin/mariadbd /usr/bin/mariadb-install-db
	want mariadb-client-core /usr/bin/mariadb
	want mariadb-client /usr/bin/mariadb-dump
	want libmariadb-dev /usr/include/mariadb/mysql.h
}

# A test uses the time zone CET.  Newer systems have moved it from tzdata to a package of its own.
want_old_time_zones() {
	[ ! -e /usr/share/zoneinfo/CET ] || return 0
	apt_update
	if grep -q '^Version:' < <(apt-cache show tzdata-legacy 2>/dev/null); then
		want tzdata-legacy /usr/share/zoneinfo/CET
	else
		want tzdata /usr/share/zoneinfo/CET
	fi
}

want_build_tools() {
	want gcc /usr/bin/gcc
	want make /usr/bin/make
	want libc6-dev /usr/include/stdio.h
}

# The packages that the client library and the command line always need.
want_client_tools() {
	want pkg-config /usr/bin/pkg-config
	want libjansson-dev /usr/include/jansson.h
	want libcurl4-openssl-dev /usr/include/*/curl/curl.h
	want libssl-dev /usr/include/openssl/hmac.h
}

# The packages that "make deb" needs besides those of choose_postgres.
want_debian_tools() {
	want_build_tools
	want_client_tools
	want libmariadb-dev /usr/include/mariadb/mysql.h
	want libmicrohttpd-dev /usr/include/microhttpd.h
	want libpq-dev /usr/include/postgresql/libpq-fe.h
	want libsqlite3-dev /usr/include/sqlite3.h
	want build-essential /usr/share/build-essential/list
	want debhelper /usr/bin/dh
	# Newer versions of postgresql-common, such as PGDG's, have moved pg_buildext to a package of its own.
	[ ! -e /usr/bin/pg_buildext ] || return 0
	apt_update
	if grep -q '^Version:' < <(apt-cache show postgresql-common-dev 2>/dev/null); then
		want postgresql-common-dev /usr/bin/pg_buildext
	else
		want postgresql-common /usr/bin/pg_buildext
	fi
}

# The packages for everything that a release publishes.
want_release_tools() {
	want_debian_tools
	want git /usr/bin/git
	want unzip /usr/bin/unzip
}

# The packages for test/lint/new-files, which gets its other linters from PyPI and npm.
want_linters() {
	want git /usr/bin/git
	want cppcheck /usr/bin/cppcheck
	want libperl-critic-perl /usr/bin/perlcritic
	want shellcheck /usr/bin/shellcheck
}

# The packages for the web page of "ruststream serve", and a browser to test it.
want_browser() {
	want libmicrohttpd-dev /usr/include/microhttpd.h
	want chromium-headless-shell /usr/lib/chromium/chromium-headless-shell
	want chromium-driver /usr/bin/chromedriver
}

# -------------------------------------------------------- temporary directory

WORK=
SERVER_USER=

# Print a directory in memory that has 4 GB free and allows programs.  If there is none, print /tmp.
memory_directory() {
	local free options
	read -r free options < <(findmnt -nb -o AVAIL,OPTIONS /dev/shm | tail -n 1) || true
	if [ "${free:-0}" -ge $((4 << 30)) ] && [[ $options != *noexec* ]]; then echo /dev/shm; else echo /tmp; fi
}

choose_server_user() {
	local user
	if [ "$(id -u)" -eq 0 ]; then
		for user in nobody postgres; do
			! id "$user" >/dev/null 2>&1 || SERVER_USER=$user
		done
	fi
}

# make_work [PARENT]: create the temporary directory, by default in /tmp.  It belongs to the user
# that runs the servers.
# shellcheck disable=SC2120  # most scripts take the default
make_work() {
	choose_server_user
	WORK=$(mktemp -d "${1:-/tmp}/ruststream.XXXXXX")
	trap cleanup EXIT
	trap 'exit 130' INT
	trap 'exit 143' TERM
	mkdir "$WORK/tmp" "$WORK/sockets"
	if [ -n "$SERVER_USER" ]; then
		chown -R "$SERVER_USER": "$WORK"
	fi
	export HOME=$WORK TMPDIR=$WORK/tmp
	# The server's user may be unable to write to the caller's cache, and Go then refuses to build.
	unset XDG_CACHE_HOME
	cd "$WORK" || exit
}

# Run a command as the user that runs the servers.
as_server() {
	if [ -n "$SERVER_USER" ]; then
		runuser -u "$SERVER_USER" -- "$@"
	else
		"$@"
	fi
}

# end_children PID: terminate all processes that a process has started, directly or indirectly.
end_children() {
	local child children=()
	read -ra children 2>/dev/null <"/proc/$1/task/$1/children" || true
	for child in "${children[@]}"; do
		end_children "$child"
		kill "$child" 2>/dev/null || true
	done
}

# Stop all background processes, and all servers whose data is in the temporary directory.
# Then remove that directory.
# shellcheck disable=SC2317  # called by the trap
cleanup() {
	local status=$? pidfile pid
	trap - EXIT
	trap '' INT TERM
	cd /
	end_children $$
	if [ -n "$WORK" ]; then
		while IFS= read -r -d '' pidfile; do
			as_server "$PG_BIN/pg_ctl" stop -m immediate -D "${pidfile%/*}" >/dev/null 2>&1 || true
		done < <(find "$WORK" -name postmaster.pid -print0 2>/dev/null)
		while IFS= read -r -d '' pidfile; do
			# The server may have ended meanwhile.
			pid=$(cat "$pidfile" 2>/dev/null) || continue
			kill "$pid" 2>/dev/null || true
			while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
		done < <(find "$WORK" -name mariadb.pid -print0 2>/dev/null)
		if [ -n "${RUSTSTREAM_KEEP:-}" ]; then
			warn "kept: $WORK"
		else
			rm -rf "$WORK"
		fi
	fi
	exit "$status"
}

# copy_source DIRECTORY: copy the source tree without built files.
copy_source() {
	as_server mkdir -p "$1"
	tar -C "$TOP" --exclude=./.git --exclude=./dist --exclude='*.[od]' --exclude='*.so' --exclude='*.bc' \
		--exclude=./results --exclude=./output_iso --exclude=./tmp_check --exclude=./log \
		--exclude=./test/core/build --exclude='./src/client/build*' \
		--exclude=./test/fuzz/build --exclude=node_modules --exclude=./src/node/ruststream.sql.js -cf - . |
		as_server tar -C "$1" --no-same-owner -xf -
	as_server chmod -R u+w "$1"
}

# build DIRECTORY STAGE [FLAGS [ARGUMENT..]]: run make with these arguments, and install into the directory STAGE.
# script/test passes its own builds to the demos, in RUSTSTREAM_BUILT_EXTENSION and RUSTSTREAM_BUILT_CLIENT.
build() {
	local log=$WORK/tmp/build.log
	local command=(as_server make -s -C "$1" PG_CONFIG="$PG_CONFIG" RUSTSTREAM_CFLAGS="${3:-}" "${@:4}")
	if [ -n "${RUSTSTREAM_BUILT_EXTENSION:-}" ]; then
		as_server ln -s "$RUSTSTREAM_BUILT_EXTENSION" "$2"
	elif ! { "${command[@]}" -j "$(nproc)" all && "${command[@]}" DESTDIR="$2" install; } \
		>"$log" 2>&1; then
		cat "$log" >&2
		return 1
	fi
}

# build_client SOURCE: copy the source tree, and build the client in it for all databases whose
# libraries are installed.  Sets PROGRAM to the path of the command line.
build_client() {
	local log=$WORK/tmp/build.log
	copy_source "$1"
	PROGRAM=${RUSTSTREAM_BUILT_CLIENT:-$1/src/client/build/ruststream}
	[ ! -x "$PROGRAM" ] || return 0
	as_server make -s -C "$1/src/client" -j "$(nproc)" >"$log" 2>&1 || { cat "$log" >&2; return 1; }
}

# stage_conf STAGE: print the settings by which a server finds the files in STAGE.
#
# Before PostgreSQL 18, only Debian's servers can read an extension's SQL scripts from there.
# For other servers, test/matrix installs the scripts, and sets RUSTSTREAM_SCRIPTS_INSTALLED.
stage_conf() {
	local stage=$1
	echo "dynamic_library_path = '$stage$("$PG_CONFIG" --pkglibdir):\$libdir'"
	if [ "$PG_MAJOR" -ge 18 ]; then
		echo "extension_control_path = '$stage$("$PG_CONFIG" --sharedir):\$system'"
	elif [ -z "${RUSTSTREAM_SCRIPTS_INSTALLED:-}" ]; then
		echo "extension_destdir = '$stage'"
	fi
}

# start_server NAME STAGE: create and start a server, with additional settings from
# standard input, and set the environment variables of its clients.  The server listens
# only on a socket in the temporary directory.
start_server() {
	local data=$WORK/$1
	as_server "$PG_BIN/initdb" -D "$data" -U postgres -A trust -E UTF8 --locale=C.UTF-8 \
		--no-sync >"$WORK/tmp/initdb.log" || { cat "$WORK/tmp/initdb.log" >&2; return 1; }
	{
		echo "listen_addresses = ''"
		echo "unix_socket_directories = '$WORK/sockets'"
		stage_conf "$2"
		cat
	} | as_server tee -a "$data/postgresql.conf" >/dev/null
	as_server "$PG_BIN/pg_ctl" start -s -w -D "$data" -l "$data/server.log" ||
		{ cat "$data/server.log" >&2; return 1; }
	export PGHOST=$WORK/sockets PGUSER=postgres PGDATABASE=postgres
}

# restart_server NAME: restart a server that start_server has created.
restart_server() {
	as_server "$PG_BIN/pg_ctl" restart -s -w -D "$WORK/$1" -l "$WORK/$1/server.log"
}

# kill_server NAME: kill all processes of a server that start_server has created.
kill_server() {
	local postmaster port pid children=()
	read -r postmaster <"$WORK/$1/postmaster.pid"
	port=$(sed -n 4p "$WORK/$1/postmaster.pid")
	# A stopped postmaster starts no further process.
	kill -STOP "$postmaster"
	until grep -q '^State:.T' "/proc/$postmaster/status"; do sleep 0.01; done
	read -ra children <"/proc/$postmaster/task/$postmaster/children" || true
	# Kill the postmaster last.  Until then, a child that has exited stays a zombie, which kill still finds.
	kill -9 "${children[@]}" "$postmaster"
	for pid in "$postmaster" "${children[@]}"; do
		while grep -qs '^State:.[^Z]' "/proc/$pid/status"; do sleep 0.01; done
	done
	# In a container, the postmaster can remain as a zombie, and its lock files would then count as valid.
	rm "$WORK/$1/postmaster.pid" "$WORK/sockets/.s.PGSQL.$port.lock"
}

# start_mariadb NAME [SETTING..]: create and start a MariaDB server with an empty database
# "app".  It does not use TCP, so the machine's name need not resolve (--force).  Sets
# SOCKET, and MYSQL_URL for the command line.
start_mariadb() {
	local data=$WORK/$1 log=$WORK/tmp/mariadb-install.log deadline=$((SECONDS + 60))
	shift
	SOCKET=$data/socket
	# shellcheck disable=SC2034  # the scripts use it
	MYSQL_URL="mysql://root@/app?socket=$SOCKET"
	as_server mkdir "$data"
	as_server mariadb-install-db --no-defaults --auth-root-authentication-method=normal --skip-test-db --force \
		--datadir="$data/data" >"$log" 2>&1 || { cat "$log" >&2; return 1; }
	# Set tmpdir, because a starting server deletes the temporary tables of other servers there.
	as_server /usr/sbin/mariadbd --no-defaults --datadir="$data/data" --tmpdir="$data" --socket="$SOCKET" \
		--skip-networking --pid-file="$data/mariadb.pid" --log-error="$data/log" "$@" >/dev/null 2>&1 &
	until maria -e 'CREATE DATABASE IF NOT EXISTS app' 2>/dev/null; do
		[ "$SECONDS" -lt "$deadline" ] || { cat "$data/log" >&2; return 1; }
		sleep 0.2
	done
}

# Run the mariadb shell on that server.
maria() { as_server mariadb --no-defaults -S "$SOCKET" -u root -N -B "$@"; }

stop_server() {
	as_server "$PG_BIN/pg_ctl" stop -s -w -m fast -D "$WORK/$1"
}

# Run psql without a configuration file.  It stops at the first error.
sql() { as_server "$PG_BIN/psql" -X -q -v ON_ERROR_STOP=1 "$@"; }

# ask QUERY [ARGUMENT..]: print only the result of a query.
ask() {
	local query=$1
	shift
	sql -At -c "$query" "$@"
}

# wait_until SECONDS QUERY: repeat a query until it returns true.  Fail after that time.
wait_until() {
	local deadline=$((SECONDS + $1))
	shift
	until [ "$(ask "$@")" = t ]; do
		[ "$SECONDS" -lt "$deadline" ] || return 1
		sleep 0.1
	done
}

# ------------------------------------------------------- the client's workers

# Start "ruststream work URL" in the background.  The worker itself writes worker.pid,
# because $! can be the process that waits for it as root.
start_worker() {
	local pidfile=$WORK/tmp/worker.pid
	# shellcheck disable=SC2016  # for the inner shell
	as_server sh -c 'echo $$ >"$1" && exec "$2" work "$3"' - "$pidfile" "$PROGRAM" "$1" \
		>/dev/null 2>"$WORK/tmp/worker.log" &
	WORKER_JOB=$!
	until [ -s "$pidfile" ]; do sleep 0.01; done
}

# stop_worker SIGNAL STATUS: end the worker, and fail if its exit status is different, for
# example because it had already ended.
stop_worker() {
	local status=0
	kill -s "$1" "$(cat "$WORK/tmp/worker.pid")" || status=$?
	wait "$WORKER_JOB" 2>/dev/null || status=$?
	rm "$WORK/tmp/worker.pid"
	[ "$status" -eq "$2" ] || die "signal $1 ended the worker with status $status: $(cat "$WORK/tmp/worker.log")"
}

# kill_workers URL: start and kill five workers, each after it has delivered an order.  The
# caller defines orders_left.
kill_workers() {
	local before left
	for _ in 1 2 3 4 5; do
		before=$(orders_left)
		start_worker "$1"
		until left=$(orders_left) && { [ "$left" -lt "$before" ] || [ "$left" -eq 0 ]; }; do
			kill -0 "$WORKER_JOB" 2>/dev/null || die "the worker has ended: $(cat "$WORK/tmp/worker.log")"
			sleep 0.01
		done
		stop_worker KILL 137
		say "  killed, orders left: $(orders_left)"
	done
}

# finish_work URL [COMMAND..]: start a worker and wait until it has delivered the remaining
# orders.  Run the command repeatedly in the meantime.
finish_work() {
	local deadline=$((SECONDS + 120))
	start_worker "$1"
	shift
	until [ "$(orders_left)" -eq 0 ]; do
		[ "$SECONDS" -lt "$deadline" ] || die "$(cat "$WORK/tmp/worker.log")"
		"$@"
		sleep 0.05
	done
}

# ----------------------------------------------------------------- measuring

# Print the median of the numbers on standard input, one per line.
median() { sort -n | awk '{ value[NR] = $1 } END { print value[int((NR + 1) / 2)] }'; }

# rate_of ROWS COMMAND..: print the deliveries per second of a command that delivers ROWS rows.
rate_of() {
	local rows=$1 start
	shift
	start=$(date +%s%N)
	as_server "$@" >/dev/null 2>&1
	echo $((rows * 1000000000 / ($(date +%s%N) - start)))
}

# Set synchronous_commit for workers and clients.
set_synchronous_commit() {
	sql -U postgres -c "ALTER SYSTEM SET synchronous_commit = $1" -c 'SELECT pg_reload_conf()' \
		-o /dev/null
	wait_until 10 "SELECT current_setting('synchronous_commit') = '$1'"
}
