# Functions that execute the instructions of /source/Dockerfile directly, because Docker cannot run in the tests.
# All stages share one root.  "installed" sources this file.
# shellcheck shell=bash

# If the compiler is installed before the first stage, so are the other packages.
HAD_COMPILER=$(command -v gcc || true)

# instructions STAGE: print the instructions of a stage, each on one line.
instructions() {
	sed -e ':more' -e '/\\$/{N; s/\\\n//; b more}' /source/Dockerfile | sed -n "/^FROM .* AS $1\$/,/^FROM /p"
}

# setting NAME: print the argument of an instruction of the worker's image.
setting() { instructions worker | sed -n "s/^$1 //p"; }

# docker_build STAGE..: execute RUN and COPY.  Optimization would only take time.
docker_build() {
	local stage
	for stage in "$@"; do
		# shellcheck disable=SC2016  # for the inner shell
		{
			[ -z "$HAD_COMPILER" ] || echo 'apt-get() { [ "$1" = update ] || command apt-get --simulate "$@"; }'
			instructions "$stage" | sed -n -e 's/$/ || exit/; s/^RUN //p; s,^COPY \([^-. ]\),cp /source/\1,p' \
				-e 's/^COPY --from=build-worker /cp /p'
		} >steps
		# shellcheck disable=SC2154  # "installed" sets version
		PG_MAJOR=$version PATH=/usr/lib/postgresql/$version/bin:$PATH COPT='-O0 -g0' CFLAGS=-O0 bash steps || return
	done
}

# Write the packages that the worker's image would get on an empty system to the file worker-packages.
list_worker_packages() {
	local packages
	read -ra packages < <(setting RUN | sed -n 's/.*--no-install-recommends \([^&]*\).*/\1/p')
	apt-get --simulate -o Dir::State::Status=/dev/null install --no-install-recommends "${packages[@]}" |
		awk '$1 == "Inst" { print $2 }' | grep . >worker-packages
}

# Fail unless those packages contain each library that the program names.  This root has more libraries than the image.
worker_has_libraries() {
	local libraries library
	libraries=$(objdump -p /source/src/client/build/ruststream | awk '$1 == "NEEDED" { print $2 }' | grep .) || return
	for library in $libraries; do
		echo "$library"
		dpkg --search "*/$library" | cut -d : -f 1 | grep -xFf worker-packages || return
	done
}

# words NAME: print the words of an instruction, one per line.  It must be in JSON form, which uses no shell.
words() { setting "$1" | python3 -c 'import json, sys; print(*json.load(sys.stdin), sep="\n")'; }

# docker_run [ARGUMENT..]: replace this shell with the worker's container.  Its only child is the container's process 1.
docker_run() {
	local entrypoint arguments=("$@") user
	mapfile -t entrypoint < <(words ENTRYPOINT)
	[ $# -gt 0 ] || mapfile -t arguments < <(words CMD)
	user=$(setting USER)
	exec unshare --pid --fork --kill-child setpriv --reuid "${user:-0}" --regid "$(id -g "${user:-0}")" --clear-groups \
		env -i -C "$(setting WORKDIR)" PATH=/usr/local/bin:/usr/bin RUSTSTREAM_URL='sqlite:app.db?mode=rwc' \
		"${entrypoint[@]}" "${arguments[@]}"
}

publish_in_container() {
	rm -f /tmp/user
	(docker_run install -) && (docker_run create-queue - job) &&
		(docker_run subscribe - report job --exec 'id -u >/tmp/user') && (docker_run publish - job)
}

# Run the default command, with that program allowed, until it has delivered the task.  Then stop it as Docker does, and
# return its status.
work_in_container() {
	local deadline=$((SECONDS + 60)) first command
	mapfile -t command < <(words CMD)
	docker_run "${command[@]}" --allow-exec 'id -u >/tmp/user' &
	until [ -s /tmp/user ]; do
		[ "$SECONDS" -lt "$deadline" ] || { kill -KILL $!; return 1; }
		sleep 0.1
	done
	first=$(cat "/proc/$!/task/$!/children")
	kill -TERM "${first% }" || return
	timeout 60 tail --pid=$! --sleep-interval=0.1 -f /dev/null || kill -KILL $!
	wait $!
}
