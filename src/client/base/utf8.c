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
 * Return the length of the first character of a text that is not empty, or 0 if its bytes are
 * invalid.  The result exceeds length if the text ends inside the character.
 */
static size_t
character_length(const char *text, size_t length)
{
	const unsigned char *bytes = (const unsigned char *) text;
	size_t result = bytes[0] < 0xE0 ? 2 : bytes[0] < 0xF0 ? 3 : 4;
	/* The second byte shows overlong forms, surrogates and numbers beyond Unicode. */
	int least = bytes[0] == 0xE0 ? 0xA0 : bytes[0] == 0xF0 ? 0x90 : 0x80;
	int most = bytes[0] == 0xED ? 0x9F : bytes[0] == 0xF4 ? 0x8F : 0xBF;

	if (bytes[0] < 0x80)
		return 1;
	if (bytes[0] < 0xC2 || bytes[0] > 0xF4 || (length > 1 && (bytes[1] < least || bytes[1] > most)))
		return 0;
	for (size_t i = 2; i < result && i < length; i++)
	{
		if ((bytes[i] & 0xC0) != 0x80)
			return 0;
	}
	return result;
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
