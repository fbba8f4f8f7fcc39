# Copy a page, and fill its table of options from the arrays of src/options.awk.  docs/write-options runs this.

function code(list) { gsub(/, /, "`, `", list); return list == "" ? "" : "`" list "`" }

function values(i, list) {
	if (type[i] == "integer" || type[i] == "interval")
		return sub(/, /, " to ", list) ? list : ""
	return code(list)
}

function default_of(i, value) {
	if (value != "")
		return code(value)
	return match(help[i], /Default: /) ? substr(help[i], RSTART + RLENGTH) : "none"
}

function print_for_sql(i, text, others) {
	text = help[i]
	sub(/[.] Default: .*/, "", text)
	others = functions[i]
	gsub(/^subscribe(, )?/, "", others)
	print "| `" name[i] "` | " default_of(i, initial[i]) " | " values(i, allowed[i]) " | " code(others) " | " text " |"
}

# The links of the help begin in docs/sql.
function print_for_command_line(i, text, databases, range) {
	text = help[i]
	sub(/[.] .*/, "", text)
	gsub(/[(]#/, "(sql/subscriptions.md#", text)
	gsub(/[(][.][.]\//, "(", text)
	databases = editions[i] == "extension, plain, sqlite, mysql" ? "all" : editions[i]
	sub(/extension, plain/, "PostgreSQL", databases)
	sub(/sqlite/, "SQLite", databases)
	sub(/mysql/, "MySQL", databases)
	if (!in_postgres(i) && allowed[i] != "")
		text = text ": " values(i, allowed[i]) " (" default_of(i, initial[i]) ")"
	else if ((i, "client allowed") in label) {
		range = label[i, "client allowed"]
		sub(/^0,/, "1,", range) # the client reads zero as "not given"
		text = text ", on SQLite and MySQL " values(i, range)
	}
	print "| `--" flag[i] (argument[i] == "" ? "" : argument[i] == "on|off" ? " on`, `off" : " " argument[i]) "` | " \
		databases " | " text " |"
}

NR > FNR && /^$/ { table = "" }
NR > FNR && table != "" && /^[|] ---/ {
	print
	for (i = 1; i <= count; i++) {
		if (table == "setting" && functions[i] ~ /subscribe|schedule/)
			print_for_sql(i)
		if (table == "option" && has_flag(i))
			print_for_command_line(i)
	}
}
NR > FNR && table != "" { next }
NR > FNR && /^[|] (setting [|] default|option [|] databases) / { table = $2 }
