/*-------------------------------------------------------------------------
 *
 * lines.c
 *	  Read the payloads of publish --lines from standard input.
 *
 * A pipe can be slow, and no transaction may wait for it.  So we first copy it to a temporary file.
 * Afterwards, only one chunk of lines is in memory.
 *
 * LF, CRLF and CR end a line.  We skip blank lines, and a byte order mark before any line, because
 * the input may consist of several files.  All other bytes are data.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/lines.h"

#include <errno.h>
#include <sys/stat.h>
#include <unistd.h>

#define BYTE_ORDER_MARK "\xEF\xBB\xBF"

void
print_line_error(const request *asked, int64_t number, int code, const char *message,
				 const char *hint, const char *state)
{
	char text[2200];

	(void) snprintf(text, sizeof(text), "line %lld: %s", (long long) number, message);
	if (hint[0] == '\0')
		hint = "Correct this line, and publish all lines again, because no task was added.";
	print_error(asked, code, text, hint, state);
}

static _Noreturn void
refuse_line(const line_reader *me, const char *message, const char *hint, const char *state)
{
	print_line_error(me->asked, me->lines_read, EXIT_REFUSED, message, hint, state);
	exit(EXIT_REFUSED);
}

static _Noreturn void
fail_to_copy(const request *asked, const char *directory)
{
	char message[PATH_MAX + 200];

	(void) snprintf(message, sizeof(message), "standard input cannot be copied to \"%s\": %s",
					directory, strerror(errno));
	print_error(asked, EXIT_FAILED, message,
				"Set TMPDIR to a directory with enough space, or redirect the input from a file.",
				"");
	exit(EXIT_FAILED);
}

/* Return a copy of standard input in a file that has no name. */
static FILE *
copy_standard_input(const request *asked)
{
	const char *directory = getenv("TMPDIR");
	char path[PATH_MAX];
	char buffer[65536];
	FILE *copy = NULL;
	size_t length;
	int descriptor;

	if (directory == NULL || directory[0] == '\0')
		directory = "/tmp";
	(void) snprintf(path, sizeof(path), "%s/ruststream-XXXXXX", directory);
	descriptor = mkstemp(path);
	if (descriptor >= 0 && unlink(path) == 0)
		copy = fdopen(descriptor, "w+");
	if (copy == NULL)
		fail_to_copy(asked, directory);
	while ((length = fread(buffer, 1, sizeof(buffer), stdin)) > 0)
	{
		if (fwrite(buffer, 1, length, copy) != length)
			fail_to_copy(asked, directory);
	}
	if (ferror(stdin))
		complain(asked, "standard input cannot be read");
	if (fflush(copy) != 0 || fseek(copy, 0, SEEK_SET) != 0)
		fail_to_copy(asked, directory);
	return copy;
}

void
rewind_lines(line_reader *me)
{
	if (fseeko(me->file, me->start, SEEK_SET) != 0)
		complain(me->asked, "standard input cannot be read");
	me->lines_read = 0;
	me->total = 0;
}

/*
 * Read all lines once, so that a bad one ends the program before its transaction begins.  A later
 * exit would leave SQLite's journal behind, and read-only connections cannot roll that back.
 */
static void
check_lines(line_reader *me)
{
	me->start = ftello(me->file);
	while (read_chunk(me))
		continue;
	rewind_lines(me);
}

void
open_lines(line_reader *me, const request *asked)
{
	const char *payload = optional_word(asked, 1);
	struct stat input;

	if (payload != NULL && strcmp(payload, "-") != 0)
		complain(asked, "--lines takes no payload, but reads standard input, as in --lines < FILE");
	if (option_flag(asked, "unique-key"))
		complain(asked, "--lines cannot be combined with --unique-key, because only the first "
						"line would become a task");
	*me = (line_reader){.asked = asked, .file = stdin};
	if (fstat(STDIN_FILENO, &input) != 0 || !S_ISREG(input.st_mode))
		me->file = copy_standard_input(asked);
	check_lines(me);
}

/* Make room for a byte at this offset of the chunk's text. */
static void
make_room(line_reader *me, size_t offset)
{
	if (offset < me->room)
		return;
	me->room = 2 * me->room + BUFSIZ;
	me->text = realloc(me->text, me->room);
	if (me->text == NULL)
		exit(show_error(me->asked, NULL));
}

/* Read a line into the text at an offset, and terminate it.  Return false at the end. */
static bool
read_line(line_reader *me, size_t offset, size_t *length)
{
	const rs_limit *limit = &rs_payload_limit;
	int byte;

	me->lines_read++;
	for (*length = 0; (byte = getc_unlocked(me->file)) != EOF && byte != '\n' && byte != '\r';)
	{
		if (*length == limit->most)
		{
			rs_error error;

			(void) rs_error_set(&error, RUSTSTREAM_REFUSED, "54000", limit->hint,
								RS_LIMIT_MESSAGE(limit));
			refuse_line(me, error.message, error.hint, error.state);
		}
		make_room(me, offset + *length);
		me->text[offset + (*length)++] = (char) byte;
	}
	if (byte == '\r' && (byte = getc_unlocked(me->file)) != '\n' && byte != EOF)
		(void) ungetc(byte, me->file);
	if (ferror(me->file))
		complain(me->asked, "standard input cannot be read");
	make_room(me, offset + *length);
	me->text[offset + *length] = '\0';
	return byte != EOF || *length > 0;
}

/* Remove a line's byte order mark, and check its encoding.  Return false if the line is blank. */
static bool
clean_line(const line_reader *me, char *line, size_t *length)
{
	const size_t mark = strlen(BYTE_ORDER_MARK);
	const char *trimmed = line;
	size_t trimmed_length = *length;
	rs_error error;

	if (!rs_trim(&trimmed, &trimmed_length, "the input", &error))
		refuse_line(me, error.message, error.hint, "");
	if (strlen(line) != *length || !rs_is_utf8(line, *length))
		refuse_line(me, "the payload is not text in UTF-8",
					"Save the file as UTF-8. Publish binary data without --lines.", "");
	/* A column of text would accept each line of a formatted JSON file. */
	if (me->total + me->count == 0 && trimmed_length == 1 && strchr("[{", trimmed[0]) != NULL)
		refuse_line(me, "a JSON value continues on the next line",
					"Write one payload per line. For an array of payloads, use jq -c '.[]' FILE.",
					"");
	if (strncmp(line, BYTE_ORDER_MARK, mark) == 0)
	{
		*length -= mark;
		memmove(line, line + mark, *length + 1);
	}
	return trimmed_length > 0;
}

bool
read_chunk(line_reader *me)
{
	size_t size = 0;
	size_t length;

	me->count = 0;
	while (me->count < MAX_CHUNK_LINES && size < CHUNK_SIZE && read_line(me, size, &length))
	{
		if (!clean_line(me, me->text + size, &length))
			continue;
		me->line[me->count] = (rs_value){.kind = RS_TEXT, .length = length};
		me->number[me->count++] = me->lines_read;
		size += length;
		me->text[size++] = '\n';
	}
	me->text[size > 0 ? size - 1 : 0] = '\0';

	/* The text may have moved while it grew. */
	size = 0;
	for (int i = 0; i < me->count; i++)
	{
		me->line[i].text = me->text + size;
		size += me->line[i].length + 1;
	}
	me->total += me->count;
	return me->count > 0;
}

int
finish_lines(line_reader *me, int code)
{
	if (me->file != stdin)
		(void) fclose(me->file);
	free(me->text);
	if (code == EXIT_DONE)
		printf(me->asked->json ? "{\"published\": %lld}\n" : "%lld\n", (long long) me->total);
	return code;
}
