# Translate options.txt, which is the first input.  This is POSIX awk, because the build also runs on macOS and musl.
#
#   -v to=sql   copy the further input, with the options of PostgreSQL in place of the line "-- @OPTIONS@"

function literal(text) { return text == "" ? "NULL" : "'" text "'" }
function array(list) { return list == "" ? "NULL" : "'{" list "}'" }

function sql_row(i) {
	return sprintf("('%s', '%s', %s, %s, %s, %s)", name[i], type[i], literal(initial[i]), array(allowed[i]),
		array(functions[i]), (i, "schedule default") in label ? "'" label[i, "schedule default"] "'" : "NULL")
}

BEGIN { FS = " *[|] *" }
NR == FNR && /^(#|$)/ { next }
NR == FNR && sub(/^ +/, "") { help[count] = help[count] (help[count] == "" ? "" : " ") $0; next }
NR == FNR {
	name[++count] = $1; type[count] = $2; initial[count] = $3; allowed[count] = $4; functions[count] = $5
	editions[count] = $6 == "all" ? "extension, plain, sqlite, mysql" : $6
	for (i = 7; i <= NF; i++)
		label[count, substr($i, 1, index($i, ":") - 1)] = substr($i, index($i, ":") + 2)
	next
}
/^\t-- @OPTIONS@$/ {
	for (i = 1; i <= count; i++)
		if (editions[i] ~ /extension|plain/)
			print "\t" (rows++ ? ", " : "") sql_row(i)
	next
}
{ print }
