# Write options.h from the arrays of ../options.awk.  Each of its macros has one entry per option.

function add(macro, text) { macros[macro] = macros[macro] " \\\n\t" text }
function quoted(text) { gsub(/["\\]/, "\\\\&", text); return "\"" text "\"" }
function either(list) { match(list, /, [^,]*$/); return substr(list, 1, RSTART - 1) " or" substr(list, RSTART + 1) }
function without(text, pattern) { gsub(pattern, "", text); return text }

# Return a count, or a time in milliseconds that is rounded up.
function number(text, part) {
	split(text, part, " ")
	return text == "36500 d" ? "RS_MAX_MILLISECONDS" : sprintf("%.0f", int(part[1] * unit[part[2]] + 0.999))
}

# Return the help of a flag: the first sentence without Markdown, the allowed words, and the default.
function summary(i, text, fallback) {
	fallback = labelled(i, "client default", initial[i])
	fallback = type[i] == "interval" ? without(fallback, " |in$") : fallback == "true" ? "on" : fallback
	if ((type[i] != "text" || allowed[i] == "") && match(help[i], /Default: /))
		fallback = substr(help[i], RSTART + RLENGTH)
	text = (!in_client(i) ? "PostgreSQL: " : !in_postgres(i) ? "SQLite, MySQL: " : "") without(help[i], "[.] .*")
	text = text (type[i] == "text" && allowed[i] != "" ? ": " either(allowed[i]) : "")
	return without(text (fallback ~ /^(false)?$/ ? "" : "; default " fallback), "[]][(][^)]*[)]|[[`]")
}

# Add an option of the client.  In ruststream_subscription, zero means "not given", so a flag cannot have that value.
function add_member(i, values, fallback, range, least, setting, reader, column) {
	split(values, range, ", ")
	least = number(range[1]) == "0" ? 1 : number(range[1])
	setting = ".least = " number(range[1]) ", .most = " number(range[2]) ", .otherwise.integer = " number(fallback)
	column = "`" name[i] "`"
	if (argument[i] == "TIME") {
		setting = "TIME, " setting ", .hint = \"Times are in milliseconds. Use " least " ms to " range[2] ".\""
		reader = "option_duration(asked, " quoted(flag[i]) ", " least ", 0)"
		column = name[i] "_ms / 1e3"
		add("RS_CONSOLE_TIMES", quoted((times++ ? "," : "") quoted(name[i])))
	} else if (argument[i] == "N") {
		setting = "NUMBER, " setting ", .hint = \"Use " least " to " range[2] ", or omit it.\""
		reader = "(int) option_number(asked, " quoted(flag[i]) ", " least ", " range[2] ", 0)"
	} else if (argument[i] == "") {
		setting = "FLAG"
		reader = "option_flag(asked, " quoted(flag[i]) ")"
		column = "NULLIF(" column ", 0)"
	} else {
		setting = "TEXT, .otherwise.text = " (fallback ~ /^(true)?$/ ? "NULL" : quoted(fallback))
		if (values != "")
			setting = setting ", .words = " quoted(without(values, ",")) ", .hint = \"Use " either(values) ".\""
		reader = "option_value(asked, " quoted(flag[i]) ")"
	}
	add("RS_CLIENT_SETTINGS", "{OF(" name[i] "), " setting "},")
	add("RS_READ_CLIENT_FLAGS(asked)", "." name[i] " = " reader ",")
	add("RS_CONSOLE_NAMES", quoted("," name[i]))
	add("RS_CONSOLE_COLUMNS", quoted(", " column))
}

END {
	unit["us"] = 1e-3; unit[""] = unit["ms"] = 1
	unit["s"] = 1e3; unit["min"] = 6e4; unit["h"] = 36e5; unit["d"] = 864e5
	for (i = 1; i <= count; i++) {
		if (has_flag(i))
			add("RS_FLAGS", "{" quoted(flag[i]) ", " (argument[i] == "" ? "NULL" : quoted(argument[i])) ", " \
				quoted(summary(i)) "},")
		if (functions[i] ~ /subscribe/)
			add("RS_FLAGS_OF_SUBSCRIBE", quoted(flag[i] " "))
		if (functions[i] ~ /schedule/)
			add("RS_FLAGS_OF_SCHEDULE", quoted(flag[i] " "))
		if (in_client(i))
			add_member(i, initial[i] == "true" ? "on, off" : labelled(i, "client allowed", allowed[i]),
				labelled(i, "client default", initial[i]))
		else
			add("RS_FLAGS_OF_POSTGRES", quoted(flag[i] " "))
	}
	for (macro in macros)
		print "#define " macro without(macros[macro], ",$")
}
