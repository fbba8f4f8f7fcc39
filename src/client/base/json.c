/*-------------------------------------------------------------------------
 *
 * json.c
 *	  Check the syntax of JSON.
 *
 * The check builds no values, so it accepts numbers of any size and names with "\u0000", as RFC
 * 8259 does.  It rejects unpaired surrogates, because databases reject them.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

/* No database accepts deeper nesting. */
#define MAX_DEPTH 10000

/* The text that remains to be read. */
typedef struct scanner
{
	const char *at;
	const char *end;
} scanner;

/* If this character comes next, skip it and return true. */
static bool
take(scanner *in, char character)
{
	if (in->at == in->end || *in->at != character)
		return false;
	in->at++;
	return true;
}

/* If one of these characters comes next, skip it and return true. */
static bool
take_one_of(scanner *in, const char *characters)
{
	if (in->at == in->end || *in->at == '\0' || strchr(characters, *in->at) == NULL)
		return false;
	in->at++;
	return true;
}

static void
skip_space(scanner *in)
{
	while (take_one_of(in, " \t\r\n"))
		continue;
}

static bool
take_digits(scanner *in)
{
	const char *start = in->at;

	while (in->at < in->end && *in->at >= '0' && *in->at <= '9')
		in->at++;
	return in->at > start;
}

static bool
take_number(scanner *in)
{
	(void) take(in, '-');
	if (!take(in, '0') && !take_digits(in))
		return false;
	if (take(in, '.') && !take_digits(in))
		return false;
	if (!take_one_of(in, "eE"))
		return true;
	(void) take_one_of(in, "+-");
	return take_digits(in);
}

/* Read the four digits after \u.  Return -1 if they are missing. */
static int
take_unit(scanner *in)
{
	int unit = 0;

	for (int i = 0; i < 4; i++)
	{
		static const char digits[] = "0123456789abcdef0123456789ABCDEF";
		const char *digit = in->at < in->end && *in->at != '\0' ? strchr(digits, *in->at) : NULL;

		if (digit == NULL)
			return -1;
		unit = unit * 16 + (int) (digit - digits) % 16;
		in->at++;
	}
	return unit;
}

/* Read the character after a backslash. */
static bool
take_escape(scanner *in)
{
	int unit;

	if (!take(in, 'u'))
		return take_one_of(in, "\"\\/bfnrt");
	unit = take_unit(in);
	if (unit < 0xD800 || unit > 0xDFFF)
		return unit >= 0;
	if (unit > 0xDBFF || !take(in, '\\') || !take(in, 'u'))
		return false;
	unit = take_unit(in);
	return unit >= 0xDC00 && unit <= 0xDFFF;
}

static bool
take_string(scanner *in)
{
	if (!take(in, '"'))
		return false;
	while (!take(in, '"'))
	{
		if (in->at == in->end || (unsigned char) *in->at < 0x20)
			return false;
		if (*in->at++ == '\\' && !take_escape(in))
			return false;
	}
	return true;
}

static bool
take_word(scanner *in, const char *word)
{
	size_t length = strlen(word);

	if ((size_t) (in->end - in->at) < length || memcmp(in->at, word, length) != 0)
		return false;
	in->at += length;
	return true;
}

/* Read a string, a number, true, false or null. */
static bool
take_scalar(scanner *in)
{
	if (in->at < in->end && *in->at == '"')
		return take_string(in);
	return take_word(in, "true") || take_word(in, "false") || take_word(in, "null") ||
		   take_number(in);
}

/* Inside an object, read a member's name and the colon.  Inside an array, do nothing. */
static bool
take_name(scanner *in, char closing)
{
	if (closing != '}')
		return true;
	skip_space(in);
	if (!take_string(in))
		return false;
	skip_space(in);
	return take(in, ':');
}

/* Read one value, including nested ones, without recursion. */
static bool
take_value(scanner *in)
{
	char closing[MAX_DEPTH]; /* the closing brackets for the open ones */
	int depth = 0;

	for (;;)
	{
		skip_space(in);
		if (take(in, '[') || take(in, '{'))
		{
			if (depth == MAX_DEPTH)
				return false;
			closing[depth++] = in->at[-1] == '[' ? ']' : '}';
			skip_space(in);
			if (in->at == in->end || *in->at != closing[depth - 1])
			{
				if (!take_name(in, closing[depth - 1]))
					return false;
				continue;
			}
		}
		else if (!take_scalar(in))
			return false;

		/* The position is after a value, or before the end of an empty array or object. */
		skip_space(in);
		while (depth > 0 && take(in, closing[depth - 1]))
		{
			depth--;
			skip_space(in);
		}
		if (depth == 0)
			return true;
		if (!take(in, ',') || !take_name(in, closing[depth - 1]))
			return false;
	}
}

bool
rs_is_json(const char *text, size_t length, size_t *problem)
{
	scanner in = {text, text + length};
	bool result = take_value(&in) && in.at == in.end;

	*problem = (size_t) (in.at - text);
	return result && rs_is_utf8(text, length);
}
