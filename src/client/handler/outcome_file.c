/*-------------------------------------------------------------------------
 *
 * outcome_file.c
 *	  The file to which a program writes its outcomes.
 *
 * An untouched file acknowledges all rows.  Otherwise it has one line per row, in their order:
 *
 *		ack | retry [reason] | retry_after [seconds] [reason] | discard [reason] |
 *		dead_letter [reason] | undecodable [reason] | fail [reason] | snooze [seconds [reason]]
 *
 * A new file contains a marker, because a program that cannot write its outcome, as on a full disk,
 * often empties the file and still exits with 0.  The marker is a single byte, so that it also
 * disappears if a program overwrites the file without truncating it.
 *
 * Each attempt has a private directory for the file.  So no other user can replace the file, and a
 * process that outlives the attempt cannot create it again.  An inherited descriptor would need no
 * directory, but launchers such as npm do not pass it on.
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

/* The bytes that are kept of each line. */
#define MAX_LINE 1024

/* The content of a new file.  No outcome begins with it. */
#define MARKER '?'

static const char outcome_hint[] =
	"Write one line such as \"ack\" or \"retry_after 30 busy\" for "
	"each row, or do not touch the file. A delay is in seconds, and has no unit.";

/* --------------------------------------------------------------- the file */

/* Return the directory for temporary files.  It is absolute, because a program may call chdir. */
static const char *
temporary_directory(void)
{
	const char *directory = getenv("TMPDIR");

	return directory != NULL && directory[0] == '/' ? directory : "/tmp";
}

/* Set the error from errno, and return false. */
static bool
cannot_create(rs_error *error)
{
	return rs_error_set(error, RUSTSTREAM_SYSTEM, "",
						"Set TMPDIR to a writable directory with free space.",
						"the file for a program's outcome cannot be created in \"%s\": %s",
						temporary_directory(), strerror(errno));
}

/*
 * Check that this process can create outcome files, which takes a permission and free space.  Call
 * this before each claim, or a full disk would cost many tasks an attempt without starting them.
 */
bool
rs_outcome_file_check(rs_error *error)
{
	rs_outcome_file file = {0};

	if (!rs_outcome_file_create(&file, error))
	{
		error->code = RUSTSTREAM_REFUSED;
		return false;
	}
	rs_outcome_file_remove(&file);
	return true;
}

/* Create a file with the marker.  After a success, the caller must remove it. */
bool
rs_outcome_file_create(rs_outcome_file *file, rs_error *error)
{
	const char marker = MARKER;
	int descriptor;
	bool done;

	(void) snprintf(file->directory, sizeof(file->directory), "%s/ruststream.XXXXXX",
					temporary_directory());
	if (mkdtemp(file->directory) == NULL)
		return cannot_create(error);
	(void) snprintf(file->path, sizeof(file->path), "%s/outcome", file->directory);
	descriptor = open(file->path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
	done = descriptor >= 0 && write(descriptor, &marker, 1) == 1;
	if (descriptor >= 0 && close(descriptor) != 0)
		done = false;
	if (!done)
	{
		(void) cannot_create(error);
		rs_outcome_file_remove(file);
	}
	return done;
}

/* Remove the file, and also the directory unless the program has left other files there. */
void
rs_outcome_file_remove(const rs_outcome_file *file)
{
	(void) unlink(file->path);
	(void) rmdir(file->directory);
}

/* -------------------------------------------------------------- its lines */

/* Read a delay in seconds, up to a hundred years, and return the text after it. */
char *
rs_program_delay(char *text, rs_answer *answer)
{
	char *end;
	locale_t previous = rs_use_c_locale();
	double seconds = strtod(text, &end);

	(void) uselocale(previous);
	if (end == text || !(seconds >= 0 && seconds < 3.2e9))
		return text;
	answer->has_delay = true;
	answer->delay = (int64_t) (seconds * (double) RS_SECOND);
	return end + strspn(end, " \t");
}

/* Read the beginning of the next line.  Return false at the end. */
static bool
read_line(FILE *in, char line[MAX_LINE])
{
	size_t length = 0;
	int byte = getc(in);

	if (byte == EOF)
		return false;
	for (; byte != EOF && byte != '\n'; byte = getc(in))
	{
		/* A zero byte would hide the rest of the line. */
		if (length < MAX_LINE - 1)
			line[length++] = byte != '\0' ? (char) byte : '?';
	}
	line[length] = '\0';
	return true;
}

/* Copy the first word of a text, and return the rest without leading spaces. */
static const char *
read_word(const char *text, char word[MAX_LINE])
{
	size_t length;

	text += strspn(text, " \t");
	length = strcspn(text, " \t");
	(void) snprintf(word, MAX_LINE, "%.*s", (int) length, text);
	return text + length + strspn(text + length, " \t");
}

/* Return true if a text begins with a unit of time other than seconds. */
static bool
begins_with_unit(const char *text)
{
	static const char *const units[] = {"ms",      "m",    "min",  "mins",  "minute",
										"minutes", "h",    "hour", "hours", "d",
										"day",     "days", "week", "weeks", NULL};
	char word[MAX_LINE];

	(void) read_word(text, word);
	for (const char *const *unit = units; *unit != NULL; unit++)
	{
		if (strcmp(word, *unit) == 0)
			return true;
	}
	return false;
}

/* Convert a line to an answer.  Return false if it is not an outcome. */
static bool
parse_line(const char *line, rs_answer *answer)
{
	char word[MAX_LINE];
	const char *rest = read_word(line, word);

	answer->undecodable = strcmp(word, "undecodable") == 0;
	answer->failed = answer->undecodable || strcmp(word, "fail") == 0;
	if (answer->failed)
	{
		if (*rest == '\0')
			rest = answer->undecodable ? RS_CANNOT_DECODE : RS_HANDLER_FAILED;
	}
	else if (!rs_outcome_find(word, &answer->outcome))
		return false;
	else if (rs_outcome_delays(answer->outcome) && *rest != '\0' &&
			 (answer->outcome == RS_OUTCOME_SNOOZE || strchr("0123456789+-.", *rest) != NULL))
	{
		/* Take neither "5m" nor "5 minutes" for five seconds. */
		rest = read_word(rest, word);
		if (*rs_program_delay(word, answer) != '\0' || begins_with_unit(rest))
			return false;
	}
	(void) snprintf(answer->reason, sizeof(answer->reason), "%s", rest);
	return true;
}

/* Set the error from errno, and return false. */
static bool
cannot_read(rs_error *error)
{
	return rs_error_set(error, RUSTSTREAM_SYSTEM, "", outcome_hint,
						"RUSTSTREAM_OUTCOME cannot be read: %s", strerror(errno));
}

static bool
read_outcomes(FILE *in, const rs_call *call, bool was_terminated, rs_error *error)
{
	char line[MAX_LINE];
	int count = 0;
	int first = getc(in);

	if (ferror(in))
		return cannot_read(error);
	if (first == EOF)
		return rs_error_set(
			error, RUSTSTREAM_DATABASE, "", outcome_hint,
			"the program has emptied RUSTSTREAM_OUTCOME, but has written no outcome");
	/* If the program has appended its lines, they follow the marker. */
	if (first != MARKER)
		(void) ungetc(first, in);
	for (; read_line(in, line); count++)
	{
		const char *outcome = line;
		size_t length = strlen(line);

		if (!rs_trim(&outcome, &length, "RUSTSTREAM_OUTCOME", error))
			return false;
		line[(size_t) (outcome - line) + length] = '\0';
		if (count == call->count)
			return rs_error_set(error, RUSTSTREAM_DATABASE, "", outcome_hint,
								"RUSTSTREAM_OUTCOME has more than one line per row");
		if (!parse_line(outcome, call->answers[count]))
			return rs_error_set(error, RUSTSTREAM_DATABASE, "", outcome_hint,
								"line %d of RUSTSTREAM_OUTCOME is not an outcome: \"%.80s\"",
								count + 1, outcome);
	}
	if (ferror(in))
		return cannot_read(error);
	if (count == 0 && was_terminated)
		return rs_error_set(error, RUSTSTREAM_DATABASE, "", NULL, "the program was interrupted");
	if (count == 0 || count == call->count)
		return true;
	return rs_error_set(error, RUSTSTREAM_DATABASE, "", outcome_hint,
						"RUSTSTREAM_OUTCOME has lines for only %d of %d rows", count, call->count);
}

/*
 * Read the outcomes into the call's answers.  An untouched file changes none.  After an error, the
 * caller must reset all answers.
 *
 * If we have sent SIGTERM, an untouched file is an error, because many programs then exit with 0
 * although their work is not finished.
 */
bool
rs_outcome_file_read(const rs_outcome_file *file, const rs_call *call, bool was_terminated,
					 rs_error *error)
{
	struct stat status;
	FILE *in;
	bool done;

	/* The program may have replaced the file.  A pipe or a device could block us forever. */
	if (stat(file->path, &status) == 0 && !S_ISREG(status.st_mode))
		return rs_error_set(error, RUSTSTREAM_SYSTEM, "", outcome_hint,
							"RUSTSTREAM_OUTCOME is not a regular file");
	in = fopen(file->path, "re");
	if (in == NULL)
		return cannot_read(error);
	done = read_outcomes(in, call, was_terminated, error);
	(void) fclose(in);
	return done;
}
