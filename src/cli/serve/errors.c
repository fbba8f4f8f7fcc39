/*-------------------------------------------------------------------------
 *
 * errors.c
 *	  Group errors that differ only in ids.
 *
 * The *values* of a message are its numbers, keys and the like, and its *pattern* has "#" in place
 * of each.  Quoted names are no values, because errors about two columns usually have two causes.
 * Two errors are the same if they have the same pattern and the same codes.
 *
 * A *code* is a value that names a cause, as in "gateway said 503" or "exit status 2".  One message
 * cannot tell that from the id in "no order 503", so we compare all messages of a pattern: a value
 * is a code if it looks like one, and if the messages have only a few values in its place.
 *
 * This is a guess, and the operator redrives or cancels a group together.  So in doubt, two errors
 * stay apart.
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

/* Only so many values of a message can be codes, which limits the memory. */
#define MAX_VALUES 16

/* A place with more different values than this holds ids. */
#define MAX_CODES 20

/* A key has a pattern, and a line for each value. */
#define MAX_KEY (2 * MAX_MESSAGE + MAX_VALUES)

typedef struct value
{
	const char *start; /* in the text of its error */
	size_t length;
	bool is_like_code;
} value;

typedef struct parsed_error
{
	char text[MAX_MESSAGE];
	char pattern[MAX_MESSAGE]; /* it can end inside a character, so it may not be UTF-8 */
	value values[MAX_VALUES];
	size_t value_count;
} parsed_error;

/* ------------------------------------------------------------------ one message */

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
 * If the text begins with a usual label of a code, and a value follows, return the distance to that
 * value, otherwise 0.
 */
static size_t
label_length(const char *text)
{
	static const char *const endings[] = {"status",    "code",         "http",   "errno",
										  "exit",      "exited",       "signal", "sqlstate",
										  "httperror", "responseerror"};
	size_t label = strspn(text, LOWER UPPER "_.");
	size_t end = label + (strncmp(text + label, " with ", 6) == 0 ? 6 : 0);
	size_t start = end + strspn(text + end, " :='\"(");
	/* Only the whole word counts, because the number after "KeyError" is an id. */
	bool is_label = label == 5 && strncasecmp(text, "error", label) == 0;

	for (size_t i = 0; i < sizeof(endings) / sizeof(endings[0]) && !is_label; i++)
	{
		size_t length = strlen(endings[i]);

		is_label = label >= length && strncasecmp(text + label - length, endings[i], length) == 0;
	}
	return is_label && is_id(text + start, strspn(text + start, WORD)) ? start : 0;
}

/* Return true if the only number in a value could be a failure of HTTP, SMTP or FTP. */
static bool
is_like_status(const char *start, size_t length)
{
	size_t before = strcspn(start, DIGITS);
	const char *number = start + before;

	return before + 3 <= length && strspn(number, DIGITS) == 3 && number[0] >= '3' &&
		   number[0] <= '5' && before + 3 + strcspn(number + 3, DIGITS) >= length;
}

/* Return true for capitals before at least four digits, as in ORA-00942, TS2345 or SQL0204N. */
static bool
is_like_vendor_code(const char *start)
{
	size_t prefix = strspn(start, UPPER);

	return prefix > 0 && strspn(start + prefix + (start[prefix] == '-'), DIGITS) >= 4;
}

/* Split a message, which may be NULL, into its pattern and its values. */
static void
parse_error(const char *message, parsed_error *parsed)
{
	const char *next = parsed->text;
	char *pattern = parsed->pattern;

	(void) snprintf(parsed->text, sizeof(parsed->text), "%s", message != NULL ? message : "");
	parsed->value_count = 0;
	while (*next != '\0')
	{
		size_t label = label_length(next);
		size_t notation;
		size_t length;

		pattern = (char *) memcpy(pattern, next, label) + label;
		next += label;
		notation = value_length(next);
		length = MAX(notation, MAX(strspn(next, WORD), 1));
		if (notation == 0 && !is_id(next, length))
			pattern = (char *) memcpy(pattern, next, length) + length;
		else
		{
			bool is_like_code = label > 0 || is_like_status(next, length) ||
								is_like_vendor_code(next + strspn(next, "=:\" "));

			*pattern++ = '#';
			if (parsed->value_count < MAX_VALUES)
				parsed->values[parsed->value_count++] = (value){next, length, is_like_code};
		}
		next += length;
	}
	*pattern = '\0';
}

/* ------------------------------------------------------------------ many messages */

/*
 * Return the different values in the messages of the rows, as a new object.  For each pattern, it
 * has an array with one set per place.  A set stops growing above MAX_CODES.
 */
static json_t *
collect_values(const json_t *rows, const char *member)
{
	json_t *patterns = json_object();

	for (size_t i = 0; i < json_array_size(rows); i++)
	{
		parsed_error parsed = {0};
		json_t *places;

		parse_error(text_of(json_array_get(rows, i), member), &parsed);
		if (json_object_get(patterns, parsed.pattern) == NULL)
			json_object_set_new_nocheck(patterns, parsed.pattern, json_array());
		places = json_object_get(patterns, parsed.pattern);
		for (size_t place = 0; place < parsed.value_count; place++)
		{
			const value *one = &parsed.values[place];
			char text[MAX_MESSAGE];

			if (place == json_array_size(places))
				json_array_append_new(places, json_object());
			(void) snprintf(text, sizeof(text), "%.*s", (int) one->length, one->start);
			if (json_object_size(json_array_get(places, place)) <= MAX_CODES)
				json_object_set_nocheck(json_array_get(places, place), text, json_true());
		}
	}
	return patterns;
}

/* Write the text that is equal for the same errors.  "patterns" comes from collect_values. */
static void
write_key(const json_t *patterns, const char *message, char key[MAX_KEY])
{
	parsed_error parsed = {0};
	const json_t *places;

	parse_error(message, &parsed);
	places = json_object_get(patterns, parsed.pattern);
	key = stpcpy(key, parsed.pattern);
	for (size_t place = 0; place < parsed.value_count; place++)
	{
		const value *one = &parsed.values[place];

		*key++ = '\n';
		if (one->is_like_code && json_object_size(json_array_get(places, place)) <= MAX_CODES)
			key = (char *) memcpy(key, one->start, one->length) + one->length;
	}
	*key = '\0';
}

json_t *
tasks_with_error(const json_t *tasks, const char *message)
{
	json_t *patterns = collect_values(tasks, "reason");
	json_t *result = json_array();
	char wanted[MAX_KEY];
	json_t *task;
	size_t i;

	write_key(patterns, message, wanted);
	json_array_foreach(tasks, i, task)
	{
		char key[MAX_KEY];

		write_key(patterns, text_of(task, "reason"), key);
		if (text_of(task, "reason") != NULL && strcmp(key, wanted) == 0)
			json_array_append(result, task);
	}
	json_decref(patterns);
	return result;
}

/* Return a hash of a key.  The page recognizes a group by it when the newest message changes. */
static uint32_t
hash_key(const char *key)
{
	uint64_t hash = 0;

	for (; *key != '\0'; key++)
		hash = (hash * 257 + (unsigned char) *key) % 4294967291U;
	return (uint32_t) hash;
}

json_t *
group_failures(const json_t *failures)
{
	json_t *patterns = collect_values(failures, "message");
	json_t *groups = json_array();
	json_t *counts = json_object(); /* each group's member "count", by its key */
	json_t *failure;
	size_t i;

	json_array_foreach(failures, i, failure)
	{
		json_t *count = json_object_get(failure, "count");
		char key[MAX_KEY];
		json_t *total;

		write_key(patterns, text_of(failure, "message"), key);
		total = json_object_get(counts, key);
		if (total != NULL)
			json_integer_set(total, json_integer_value(total) + json_integer_value(count));
		else
		{
			json_object_set_nocheck(counts, key, count);
			json_object_set_new(failure, "group", json_integer(hash_key(key)));
			json_array_append(groups, failure);
		}
	}
	json_decref(counts);
	json_decref(patterns);
	return groups;
}
