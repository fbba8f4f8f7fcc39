# Print pg_ruststream/api/settings.py.  This follows ../options.awk, which has read the declaration.

function annotation(i,   words) {
	if (type[i] == "interval") return "str | timedelta"
	if (type[i] == "boolean") return "bool"
	# None means no limit.  A queue of tasks has none for workers by default, and always one for its attempts.
	if (type[i] == "integer")
		return name[i] == "workers" || initial[i] == "" && name[i] != "max_attempts" ? "int | None" : "int"
	words = allowed[i]
	return gsub(/[^, ]+/, "\"&\"", words) ? "Literal[" words "]" : "str"
}

# Return the first sentence of the help without its links, and the default.
function summary(i,   text) {
	if (name[i] == "workers") return "The most running tasks of this queue in each worker."
	if (name[i] == "transactional") return "No effect on tasks: begin() and atomic choose their transactions."
	text = help[i]
	gsub(/\]\([^)]*\)|\[/, "", text)
	sub(/\. .*/, "", text)
	return toupper(substr(text, 1, 1)) substr(text, 2) "." (initial[i] == "" ? "" : "  By default, " initial[i] ".")
}

END {
	# These conflict with tasks, or need a handler in the server.
	unsuitable = "^(group_name|dead_letter|timeout|batch_size|deliveries_per_commit|max_commit_wait)$"
	print "\"\"\"The settings of a queue.  \"make options\" writes this file from src/options.txt.\"\"\"\n"
	print "from datetime import timedelta\nfrom typing import Literal, TypedDict\n\n"
	print "class QueueSettings(TypedDict, total=False):"
	print "    \"\"\"The settings of ruststream.subscribe that apply to a queue of Python tasks.\"\"\"\n"
	for (i = 1; i <= count; i++)
		if (functions[i] ~ /subscribe/ && name[i] !~ unsuitable)
			printf "    %s: %s\n    \"\"\"%s\"\"\"\n", name[i], annotation(i), summary(i)
}
