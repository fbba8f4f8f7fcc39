# Find Python, Go, Node.js and Java in the project's versions, which are newer than Debian's.  A part of script/lib.sh.
# shellcheck shell=bash

declare -A VERSION_OF=([python]=$(<"$TOP/.python-version") [go]=1.27 [node]=26 [java]=25)
# dbt has no build for that Python yet, so its Python counts as a further language.
VERSION_OF[dbt]=$(<"$TOP/src/derive/dbt/.python-version")
declare -A NAME_OF=([python]=Python [dbt]=Python [go]=Go [node]=Node.js [java]=Java)

# This directory keeps the programs from conda-forge, and the roots of test/matrix.
if [ "$(id -u)" -eq 0 ]; then
	CACHE=${XDG_CACHE_HOME:-/var/cache}/ruststream
else
	CACHE=${XDG_CACHE_HOME:-${HOME:-}/.cache}/ruststream
fi

# has_language LANGUAGE: return true if the PATH has that version or a later one.  For Python, set RUSTSTREAM_PYTHON.
# Ask as the servers' user, who runs the tests, and cannot read root's home directory.
has_language() {
	local found run=(as_server env -C /)
	case $1 in
	python | dbt)
		local variable=RUSTSTREAM_PYTHON
		[ "$1" = python ] || variable=RUSTSTREAM_DBT_PYTHON
		found=$("${run[@]}" "${!variable:-python${VERSION_OF[$1]}}" -c \
			'import ensurepip, os, sys; print(os.path.realpath(sys.executable))') && export "$variable=$found"
		return
		;;
	go) found=$("${run[@]}" go env GOVERSION) ;;
	node) found=$("${run[@]}" sh -c 'command -v npm >/dev/null && node --version') ;;
	java) found=$("${run[@]}" sh -c 'command -v mvn >/dev/null && javac --version') ;;
	esac
	printf '%s\n' "${VERSION_OF[$1]}" "${found#"${found%%[0-9]*}"}" | sort -C -V
} 2>/dev/null

# language_from_conda LANGUAGE: install it unless an earlier run has, and put it first on the PATH.
language_from_conda() {
	local version=${VERSION_OF[$1]} prefix=$CACHE/conda-$1-${VERSION_OF[$1]} specs programs program
	case $1 in
	python | dbt) specs=("python=$version") programs=("python$version") ;;
	go) specs=("go-nocgo=$version") programs=(go gofmt) ;;
	node) specs=("nodejs=$version") programs=(node npm npx) ;;
	java) specs=("openjdk=$version" maven) programs=(java javac mvn) ;;
	esac
	# The directory bin also has programs such as openssl and sqlite3, which must not hide the machine's.
	if [ ! -d "$prefix/chosen" ]; then
		command -v micromamba >/dev/null || return
		say "Installing with micromamba: ${specs[*]}"
		micromamba create -q -y -p "$prefix" -c conda-forge "${specs[@]}" && mkdir "$prefix/chosen" || return
		for program in "${programs[@]}"; do
			ln -s "../bin/$program" "$prefix/chosen"
		done
	fi
	PATH=$prefix/chosen:$PATH
	# This build of Go would otherwise not call the machine's C compiler.
	[ "$1" != go ] || export CGO_ENABLED=1 CC=${CC:-gcc}
}

# find_language LANGUAGE: take it from the PATH, otherwise from conda-forge.  Return false if neither has it.
# Call this between install_missing, which can create the servers' user, and make_work, which changes HOME.
find_language() {
	choose_server_user
	has_language "$1" || { language_from_conda "$1" && has_language "$1"; }
}

# language_hint LANGUAGE: print what to do if find_language has failed.
language_hint() {
	local programs
	case $1 in
	python | dbt) programs=python${VERSION_OF[$1]} ;;
	go) programs=go ;;
	node) programs='node and npm' ;;
	java) programs='javac and mvn' ;;
	esac
	say "needs ${NAME_OF[$1]} ${VERSION_OF[$1]}: put $programs on the PATH${SERVER_USER:+ for $SERVER_USER}," \
		'or install micromamba'
}

# need_languages LANGUAGE..: fail unless find_language finds each.
need_languages() {
	local language
	for language in "$@"; do
		find_language "$language" || die "$0 $(language_hint "$language")"
	done
}
