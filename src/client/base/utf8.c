/*-------------------------------------------------------------------------
 *
 * utf8.c
 *	  Checks and repairs UTF-8.  A program's output and a truncated message may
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

size_t
rs_utf8_length(const char *text, size_t length)
{
	size_t found = character_length(text, length);

	return found <= length ? found : 0;
}

bool
rs_is_utf8(const char *text, size_t length)
{
	for (size_t i = 0; i < length;)
	{
		size_t found = rs_utf8_length(text + i, length - i);

		if (found == 0)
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

size_t
rs_count_characters(const char *text)
{
	size_t count = 0;

	for (const char *at = text; *at != '\0'; at++)
		count += ((unsigned char) *at & 0xC0) != 0x80;
	return count;
}
