# Read options.txt, which is the first input, into arrays.  Copy the further input, with the rows of
# ruststream_internal.options() in place of "-- @OPTIONS@".  client/options.awk and docs/options.awk use the arrays too.
# All three are POSIX awk, because the build also runs on macOS and musl.  node/scripts/plain.ts writes the same rows.

function in_postgres(i) { return editions[i] ~ /extension|plain/ }
function in_client(i) { return editions[i] ~ /sqlite|mysql/ }
function has_flag(i) { return in_client(i) || functions[i] ~ /subscribe|schedule/ }
function labelled(i, key, otherwise) { return (i, key) in label ? label[i, key] : otherwise }
function literal(text) { return text == "" ? "NULL" : "'" text "'" }

BEGIN { FS = " *[|] *" }
{ sub(/\r$/, "") } # Git can check the files out with CRLF
NR == FNR && /^(#|$)/ { next }
NR == FNR && sub(/^ +/, "") { help[count] = help[count] (help[count] == "" ? "" : " ") $0; next }
NR == FNR && ($2 !~ /^(text|boolean|integer|interval)$/ || $6 !~ /^(all|((extension|plain|sqlite|mysql)(, )?)+)$/) {
	print FILENAME ":" FNR ": the type or the editions are invalid; see the head of that file" | "cat >&2"
	exit 1
}
NR == FNR {
	name[++count] = $1; type[count] = $2; initial[count] = $3; allowed[count] = $4; functions[count] = $5
	editions[count] = $6 == "all" ? "extension, plain, sqlite, mysql" : $6
	flag[count] = $1 == "group_name" ? "group" : $1
	gsub(/_/, "-", flag[count])
	argument[count] = $2 == "interval" ? "TIME" : $2 == "integer" ? "N" : $2 == "text" ? "TEXT" : ""
	if ($2 == "boolean" && $3 == "true")
		argument[count] = "on|off"
	for (i = 7; i <= NF; i++)
		label[count, substr($i, 1, index($i, ":") - 1)] = substr($i, index($i, ":") + 2)
	next
}
/^\t-- @OPTIONS@$/ {
	for (i = 1; i <= count; i++)
		if (in_postgres(i))
			print sprintf("\t%s('%s', '%s', %s, %s, '{%s}', %s)", rows++ ? ", " : "", name[i], type[i],
				literal(initial[i]), allowed[i] == "" ? "NULL" : "'{" allowed[i] "}'", functions[i],
				(i, "schedule default") in label ? "'" label[i, "schedule default"] "'" : "NULL")
	next
}
{ print }
