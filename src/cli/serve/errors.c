/*-------------------------------------------------------------------------
 *
 * errors.c
 *	  Group errors that differ only in ids.
 *
 * Two errors are the same if they have the same pattern, which is the message with "#" for each id.
 * This is a guess, so it only decides what the page shows together.  Quoted names remain, because
 * errors about two columns usually have two causes.  So do HTTP statuses.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#define LOWER "abcdefghijklmnopqrstuvwxyz"
#define UPPER "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
#define DIGITS "0123456789"
#define WORD LOWER UPPER DIGITS "_-+.@"

/* Only so many bytes of a message count, which limits the time for a hostile one. */
#define MAX_MESSAGE 1000

/* Return true for a number, a UUID, a mail address, or a key such as A17 or cus_NffrFeUf. */
static bool
is_id(const char *word, size_t length)
{
	bool has_prefix = false;

	for (size_t i = 0; i < length; i++)
	{
		if (strchr(DIGITS "@", word[i]) != NULL)
			return true;
		if (has_prefix && strchr(UPPER, word[i]) != NULL)
			return true;
		if (word[i] == '.')
			has_prefix = false;
		else if (word[i] == '_' && i > 0 && strchr(LOWER, word[i - 1]) != NULL)
			has_prefix = true;
	}
	return false;
}

/* If the text begins with a value in one of the usual notations, return its length, otherwise 0. */
static size_t
value_length(const char *text)
{
	static const struct
	{
		const char *start;
		const char *ends;
	} notations[] = {
		{"=(", ")"},      /* Key (name)=(ada) already exists */
		{": \"", "\""},   /* invalid input syntax for type integer: "ada" */
		{"entry '", "'"}, /* Duplicate entry 'ada' for key 'name' */
		{"=", " ,;)\n"},  /* no account with name=ada */
	};

	for (size_t i = 0; i < sizeof(notations) / sizeof(notations[0]); i++)
	{
		size_t length = strlen(notations[i].start);

		if (strncmp(text, notations[i].start, length) == 0)
			return length + strcspn(text + length, notations[i].ends);
	}
	return 0;
}

/*
 * If the text begins with an HTTP status after one of its usual labels, return the length of both,
 * otherwise 0.
 */
static size_t
status_length(const char *text)
{
	static const char *const endings[] = {"status", "code", "http", "httperror", "responseerror"};
	size_t label = strspn(text, LOWER UPPER "_.");
	size_t start = label + strspn(text + label, " :='\"(");
	/* Only the whole word counts, because the number after "KeyError" is an id. */
	bool is_label = label == 5 && strncasecmp(text, "error", label) == 0;

	if (strspn(text + start, DIGITS) != 3 || strspn(text + start, LOWER UPPER DIGITS "-") != 3)
		return 0;
	for (size_t i = 0; i < sizeof(endings) / sizeof(endings[0]) && !is_label; i++)
	{
		size_t length = strlen(endings[i]);

		is_label = label >= length && strncasecmp(text + label - length, endings[i], length) == 0;
	}
	return is_label ? start + 3 : 0;
}

/* Write the pattern of a message, which may be NULL.  It is never longer than the message. */
static void
write_pattern(const char *message, char pattern[MAX_MESSAGE])
{
	char start[MAX_MESSAGE] = "";
	const char *next = start;

	if (message != NULL)
		(void) snprintf(start, sizeof(start), "%s", message);
	while (*next != '\0')
	{
		size_t value = value_length(next);
		size_t status = status_length(next);
		size_t word = status > 0 ? status : MAX(strspn(next, WORD), 1);

		if (value > 0 || (status == 0 && is_id(next, word)))
			*pattern++ = '#';
		else
			pattern = (char *) memcpy(pattern, next, word) + word;
		next += MAX(value, word);
	}
	*pattern = '\0';
}

json_t *
tasks_with_error(const json_t *tasks, const char *message)
{
	json_t *result = json_array();
	char wanted[MAX_MESSAGE];
	json_t *task;
	size_t i;

	write_pattern(message, wanted);
	json_array_foreach(tasks, i, task)
	{
		char pattern[MAX_MESSAGE];

		write_pattern(text_of(task, "reason"), pattern);
		if (strcmp(pattern, wanted) == 0)
			json_array_append(result, task);
	}
	return result;
}

json_t *
group_failures(const json_t *failures)
{
	json_t *groups = json_array();
	json_t *counts = json_object(); /* each group's member "count", by its pattern */
	json_t *failure;
	size_t i;

	json_array_foreach(failures, i, failure)
	{
		json_t *count = json_object_get(failure, "count");
		char pattern[MAX_MESSAGE];
		json_t *total;

		write_pattern(text_of(failure, "message"), pattern);
		total = json_object_get(counts, pattern);
		if (total != NULL)
			json_integer_set(total, json_integer_value(total) + json_integer_value(count));
		else
		{
			/* A pattern can end inside a character, so it may not be UTF-8. */
			json_object_set_nocheck(counts, pattern, count);
			json_array_append(groups, failure);
		}
	}
	json_decref(counts);
	return groups;
}
