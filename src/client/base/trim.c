/*-------------------------------------------------------------------------
 *
 * trim.c
 *	  Remove the invisible bytes that editors put around a text.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

/* Recognize UTF-16 by its byte order mark, or by the zero bytes of two characters of ASCII. */
static bool
is_utf16(const char *text, size_t length)
{
	if (length >= 2 && (memcmp(text, "\xFF\xFE", 2) == 0 || memcmp(text, "\xFE\xFF", 2) == 0))
		return true;
	return length >= 4 && (text[0] == '\0') != (text[1] == '\0') &&
		   (text[0] == '\0') == (text[2] == '\0') && (text[1] == '\0') == (text[3] == '\0');
}

static bool
is_space(char byte)
{
	return byte != '\0' && strchr(RS_SPACES, byte) != NULL;
}

bool
rs_trim(const char **text, size_t *length, const char *what, rs_error *error)
{
	static const char mark[] = "\xEF\xBB\xBF";
	const char *start = *text;
	const char *end = start + *length;

	if (is_utf16(start, *length))
		return rs_error_set(error, RUSTSTREAM_MISUSE, "", "Save the file as UTF-8.",
							"%s is encoded in UTF-16", what);
	if (*length >= strlen(mark) && memcmp(start, mark, strlen(mark)) == 0)
		start += strlen(mark);
	while (start < end && is_space(*start))
		start++;
	while (start < end && is_space(end[-1]))
		end--;
	*text = start;
	*length = (size_t) (end - start);
	return true;
}

bool
rs_is_quoted(const char *text)
{
	return text[0] == '"' || text[0] == '\'' || strncmp(text, "\u201C", strlen("\u201C")) == 0;
}

bool
rs_copy_trimmed(rs_arena *arena, const char *text, const char *what, char **copy, rs_error *error)
{
	size_t length;

	*copy = NULL;
	if (text == NULL)
		return true;
	length = strlen(text);
	if (!rs_trim(&text, &length, what, error))
		return false;
	*copy = rs_copy_bytes(arena, text, length);
	return *copy != NULL || rs_out_of_memory(error);
}
