/*-------------------------------------------------------------------------
 *
 * allow.c
 *	  The programs that a worker may start.
 *
 * Any account that can write ruststream_subscription can store a program there.  So the worker's
 * process must name each program too.  The whole text must match, because a shell reads it: after
 * an allowed prefix, a semicolon could start any other command.
 *
 * SQLite runs in our process, so a handler with ATTACH or VACUUM INTO can write any file of our
 * user, such as an allowed script.  Such a handler therefore counts as a program.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/allow.h"
#include "client/catalog/catalog.h"
#include "client/handler/handler.h"

/* An entry of the handle's list.  The handle's arena owns it. */
struct rs_allowed
{
	const struct rs_allowed *next;
	char text[];
};

ruststream_code
ruststream_allow_exec(ruststream *handle, const char *program)
{
	struct rs_allowed *entry;

	if (program == NULL)
		return rs_leave(handle, NULL,
						rs_error_set(&handle->error, RUSTSTREAM_MISUSE, "",
									 "Pass the whole text of the subscription's program.",
									 "the program to allow is NULL"));
	entry = rs_alloc(&handle->arena, sizeof(*entry) + strlen(program) + 1);
	if (entry == NULL)
		return rs_leave(handle, NULL, rs_out_of_memory(&handle->error));
	strcpy(entry->text, program);
	entry->next = handle->allowed;
	handle->allowed = entry;
	return rs_leave(handle, NULL, true);
}

bool
rs_is_allowed(const ruststream *handle, const char *text)
{
	for (const struct rs_allowed *entry = handle->allowed; entry != NULL; entry = entry->next)
	{
		if (strcmp(entry->text, text) == 0)
			return true;
	}
	return false;
}

/* Return true for the printable characters of ASCII.  Others can hide text on a terminal. */
static bool
is_visible(char byte)
{
	return byte >= ' ' && byte <= '~';
}

/*
 * Return a word that any shell expands to the text, and that has only visible characters.  It calls
 * printf, because dash lacks $'..'.  Return NULL if memory is exhausted.
 */
static const char *
quote_with_escapes(rs_arena *arena, const char *text)
{
	/* The shell drops the final newlines of printf's output, but its own IFS ends with one. */
	static const char newline[] = "${IFS#??}";
	size_t length = strlen(text);
	char *word = rs_alloc(arena, length * sizeof(newline) + sizeof("\"$(printf '')\""));
	char *end;

	if (word == NULL)
		return NULL;
	while (length > 0 && text[length - 1] == '\n')
		length--;
	end = stpcpy(word, "\"$(printf '");
	for (size_t i = 0; i < length; i++)
	{
		if (text[i] == '\n')
			end = stpcpy(end, "\\n");
		/* A leading dash would be an option of printf, and "!" can expand Bash's history. */
		else if (!is_visible(text[i]) || strchr("'\\%!", text[i]) != NULL ||
				 (i == 0 && text[i] == '-'))
			end += sprintf(end, "\\%03o", (unsigned char) text[i]);
		else
			*end++ = text[i];
	}
	end = stpcpy(end, "')");
	for (size_t i = length; text[i] != '\0'; i++)
		end = stpcpy(end, newline);
	strcpy(end, "\"");
	return word;
}

const char *
rs_allow_option(rs_arena *arena, const char *program)
{
	const char *rest = program;
	const char *word;
	const char *option;

	while (is_visible(*rest))
		rest++;
	word = *rest == '\0' ? rs_shell_quote(arena, program) : quote_with_escapes(arena, program);
	if (word == NULL || word[0] == '\0')
		return "";
	option = rs_print(arena, "--allow-exec %s", word);
	return option != NULL ? option : "";
}

/* Return true if the rest of an ATTACH statement names a database that has no lasting file. */
static bool
attaches_memory(const char *cursor)
{
	rs_token name = rs_scan(RS_DIALECT_SQLITE, &cursor);

	if (rs_is_keyword(name, "database"))
		name = rs_scan(RS_DIALECT_SQLITE, &cursor);
	if (!rs_is_keyword(rs_scan(RS_DIALECT_SQLITE, &cursor), "as"))
		return false;
	return strncmp(name.start, "':memory:'", name.length) == 0 ||
		   strncmp(name.start, "''", name.length) == 0;
}

/*
 * Return true if a handler for SQLite opens a file.  This lets its tasks wait without an attempt.
 * The driver's authorizer enforces the rule, also for a statement that this scan misses.
 */
static bool
opens_file(const char *cursor)
{
	bool is_first = true;
	bool is_vacuum = false;
	rs_token token;

	while ((token = rs_scan(RS_DIALECT_SQLITE, &cursor)).kind != RS_TOKEN_END)
	{
		if (is_first)
			is_vacuum = rs_is_keyword(token, "vacuum");
		if (is_first && rs_is_keyword(token, "attach") && !attaches_memory(cursor))
			return true;
		if (is_vacuum && rs_is_keyword(token, "into"))
			return true;
		is_first = *token.start == ';';
	}
	return false;
}

const char *
rs_text_to_allow(const ruststream *handle, const char *handler, const char *program)
{
	if (program != NULL)
		return rs_is_http(program) ? NULL : program;
	if (handler != NULL && handle->driver->dialect == RS_DIALECT_SQLITE && opens_file(handler))
		return handler;
	return NULL;
}

bool
rs_check_allowed(ruststream *handle, const ruststream_subscription *subscription)
{
	/* The state keeps 240 bytes of the message, and a part of the option would be useless. */
	const size_t longest_option = 160;
	const char *text = rs_text_to_allow(handle, subscription->handler, subscription->program);
	rs_arena arena = {0};
	const char *option;

	if (text == NULL || rs_is_allowed(handle, text))
		return true;
	option = rs_allow_option(&arena, text);
	if (option[0] == '\0' || strlen(option) > longest_option)
		option = "the option --allow-exec that it then prints";
	rs_error_set(&handle->error, RUSTSTREAM_REFUSED, "",
				 "Allow only a program that you trust. In C, call ruststream_allow_exec.",
				 "%s is not allowed (restart work with %s)",
				 subscription->program != NULL ? "the program" : "the handler opens a file, and",
				 option);
	rs_arena_free(&arena);
	return false;
}
