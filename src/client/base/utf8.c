/*-------------------------------------------------------------------------
 *
 * utf8.c
 *	  Checks, repairs and trims UTF-8.  A program's output and a truncated message may
 *	  contain any bytes, but databases store only valid text.
 *
 * jansson only refuses such a text, and the functions of the C library depend on the locale.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

/*
 * The valid characters of several bytes, by their first two bytes.  The gaps are overlong forms,
 * surrogates and numbers beyond Unicode.  All further bytes are between 0x80 and 0xBF.
 */
typedef struct sequence
{
	unsigned char first_min;
	unsigned char first_max;
	unsigned char second_min;
	unsigned char second_max;
	size_t length;
} sequence;

static const sequence sequences[] = {
	{0xC2, 0xDF, 0x80, 0xBF, 2}, /* from U+0080 */
	{0xE0, 0xE0, 0xA0, 0xBF, 3}, /* from U+0800 */
	{0xE1, 0xEC, 0x80, 0xBF, 3}, /* from U+1000 */
	{0xED, 0xED, 0x80, 0x9F, 3}, /* from U+D000 */
	{0xEE, 0xEF, 0x80, 0xBF, 3}, /* from U+E000 */
	{0xF0, 0xF0, 0x90, 0xBF, 4}, /* from U+10000 */
	{0xF1, 0xF3, 0x80, 0xBF, 4}, /* from U+40000 */
	{0xF4, 0xF4, 0x80, 0x8F, 4}, /* from U+100000 */
};

/* Return the sequence that begins with this byte, or NULL. */
static const sequence *
find_sequence(unsigned char first)
{
	for (int i = 0; i < RS_COUNT_OF(sequences); i++)
	{
		if (first >= sequences[i].first_min && first <= sequences[i].first_max)
			return &sequences[i];
	}
	return NULL;
}

/*
 * Return the length of the first character of a text that is not empty, or 0 if its bytes are
 * invalid.  The result exceeds length if the text ends inside the character.
 */
static size_t
character_length(const char *text, size_t length)
{
	const unsigned char *bytes = (const unsigned char *) text;
	const sequence *expected;

	assert(length > 0);
	if (bytes[0] < 0x80)
		return 1;
	expected = find_sequence(bytes[0]);
	if (expected == NULL)
		return 0;
	if (length > 1 && (bytes[1] < expected->second_min || bytes[1] > expected->second_max))
		return 0;
	for (size_t i = 2; i < expected->length && i < length; i++)
	{
		if ((bytes[i] & 0xC0) != 0x80)
			return 0;
	}
	return expected->length;
}

bool
rs_is_utf8(const char *text, size_t length)
{
	for (size_t i = 0; i < length;)
	{
		size_t found = character_length(text + i, length - i);

		if (found == 0 || found > length - i)
			return false;
		i += found;
	}
	return true;
}

void
rs_make_utf8(char *text)
{
	size_t length = strlen(text);

	for (size_t i = 0; i < length;)
	{
		size_t found = character_length(text + i, length - i);

		if (found == 0)
			text[i++] = '?';
		else if (found > length - i)
			text[i] = '\0';
		i += found;
	}
}

bool
rs_make_ascii(char *text)
{
	char *out = text;
	bool is_changed = false;

	for (const char *at = text; *at != '\0'; at++)
	{
		unsigned char byte = (unsigned char) *at;

		/* The bytes from 0x80 to 0xBF only continue a character. */
		if (byte < 0x80)
			*out++ = *at;
		else if (byte >= 0xC0)
		{
			*out++ = '?';
			is_changed = true;
		}
	}
	*out = '\0';
	return is_changed;
}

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
