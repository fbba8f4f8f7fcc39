/*-------------------------------------------------------------------------
 *
 * pattern.c
 *	  Turn a search text into a regular expression for PostgreSQL.
 *
 * A payload can spell a character in several ways: as itself, as an escape of JSON, or as the octal
 * escapes in the text of a bytea.  The expression lists these spellings for each character, so the
 * server decodes no payload, and an invalid payload cannot make a search fail.  An escape may have
 * several backslashes, because a bytea, or a row that appears as JSON, escapes the payload again.
 *
 * The expression also lists upper and lower case.  The operator ~* does not see the letter behind
 * an escape, and knows only ASCII if the database has the locale C.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/pattern.h"

#include <locale.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <wctype.h>

/* One or more backslashes. */
#define ESCAPE "\\\\+"

#define SIGMA 0x3a3
#define FINAL_SIGMA 0x3c2

/* Return the next character of a text, and advance the text. */
static unsigned
next_character(const char **text)
{
	unsigned code = (unsigned char) *(*text)++;
	int more = (code >= 0xc0) + (code >= 0xe0) + (code >= 0xf0);

	if (more > 0)
		code &= 0x3fU >> more;
	while (more-- > 0)
		code = code << 6 | (*(*text)++ & 0x3f);
	return code;
}

static void
put_ascii(FILE *out, unsigned code)
{
	static const char escaped[] = "\"\\/\b\f\n\r\t";
	static const char *const letters[] = {"\"", "", "/", "b", "f", "n", "r", "t"};
	const char *found = strchr(escaped, (int) code);

	if ((code >= '0' && code <= '9') || ((code | 0x20) >= 'a' && (code | 0x20) <= 'z'))
		(void) fputc((int) code, out);
	else if (found != NULL)
		(void) fprintf(out, "(?:\\%c|" ESCAPE "(?:u%04x|%s))", (int) code, code,
					   letters[found - escaped]);
	else
		(void) fprintf(out, "(?:\\%c|" ESCAPE "u%04x)", (int) code, code);
}

/* Write the spellings of a character beyond ASCII, as alternatives. */
static void
put_spellings(FILE *out, unsigned code, bool also_as_itself)
{
	unsigned char bytes[5] = {0};
	int count = 2 + (code >= 0x800) + (code >= 0x10000);

	bytes[0] = (unsigned char) (0xf00U >> count | code >> 6 * (count - 1));
	for (int i = 1; i < count; i++)
		bytes[i] = (unsigned char) (0x80 | (code >> 6 * (count - 1 - i) & 0x3f));
	if (also_as_itself)
		(void) fprintf(out, "%s|", (const char *) bytes);
	for (int i = 0; i < count; i++)
		(void) fprintf(out, "\\\\%o", (unsigned) bytes[i]);
	if (code < 0x10000)
		(void) fprintf(out, "|" ESCAPE "u%04x", code);
	else
		(void) fprintf(out, "|" ESCAPE "u%04x" ESCAPE "u%04x", 0xd7c0 + (code >> 10),
					   0xdc00 + (code & 0x3ff));
}

static void
put_in_each_case(FILE *out, unsigned code, bool is_unicode, locale_t unicode)
{
	unsigned upper = unicode != (locale_t) 0 ? towupper_l(code, unicode) : code;
	unsigned lower = unicode != (locale_t) 0 ? towlower_l(upper, unicode) : code;
	const unsigned others[] = {upper, lower != upper ? lower : code,
							   upper == SIGMA ? FINAL_SIGMA : code};

	(void) fputs("(?:", out);
	put_spellings(out, code, true);
	for (size_t i = 0; i < sizeof(others) / sizeof(others[0]); i++)
	{
		if (others[i] == code)
			continue;
		(void) fputc('|', out);
		if (others[i] < 0x80)
			put_ascii(out, others[i]);
		else
			put_spellings(out, others[i], is_unicode);
	}
	(void) fputc(')', out);
}

char *
search_pattern(const char *text, size_t count, bool is_unicode)
{
	char *pattern = NULL;
	size_t size;
	FILE *out = open_memstream(&pattern, &size);
	locale_t unicode;

	if (out == NULL)
		return NULL;
	/* macOS has the second name. */
	if ((unicode = newlocale(LC_CTYPE_MASK, "C.UTF-8", (locale_t) 0)) == (locale_t) 0)
		unicode = newlocale(LC_CTYPE_MASK, "UTF-8", (locale_t) 0);
	for (; *text != '\0' && count > 0; count--)
	{
		unsigned code = next_character(&text);

		if (code < 0x80)
			put_ascii(out, code);
		else
			put_in_each_case(out, code, is_unicode, unicode);
	}
	if (unicode != (locale_t) 0)
		freelocale(unicode);
	if (fclose(out) == 0)
		return pattern;
	free(pattern);
	return NULL;
}
