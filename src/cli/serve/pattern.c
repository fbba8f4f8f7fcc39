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
#include "cli/serve/unicode.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <wctype.h>
#if __has_include(<xlocale.h>)
#include <xlocale.h> /* towupper_l on macOS */
#endif

/* One or more backslashes. */
#define ESCAPE "\\\\+"

#define SIGMA 0x3a3
#define FINAL_SIGMA 0x3c2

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
	char bytes[5];

	*write_character(bytes, code) = '\0';
	if (also_as_itself)
		(void) fprintf(out, "%s|", bytes);
	for (const char *byte = bytes; *byte != '\0'; byte++)
		(void) fprintf(out, "\\\\%o", (unsigned) (unsigned char) *byte);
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
	const char *end = text + strlen(text);
	char *pattern = NULL;
	size_t size;
	FILE *out = open_memstream(&pattern, &size);
	locale_t unicode;

	if (out == NULL)
		return NULL;
	unicode = open_unicode_locale();
	for (; text < end && count > 0; count--)
	{
		uint32_t code;

		text += read_character(text, end, &code);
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
