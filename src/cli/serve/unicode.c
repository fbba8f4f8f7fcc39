/*-------------------------------------------------------------------------
 *
 * unicode.c
 *	  The bytes and the case of characters, for a search.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/unicode.h"

#include "client/base/base.h"

size_t
read_character(const char *at, const char *end, uint32_t *character)
{
	size_t length = rs_utf8_length(at, (size_t) (end - at));

	*character =
		length == 0 ? 0xFFFD : (unsigned char) at[0] & (length == 1 ? 0x7F : 0x7F >> length);
	for (size_t i = 1; i < length; i++)
		*character = *character << 6 | ((unsigned char) at[i] & 0x3F);
	return MAX(length, 1);
}

char *
write_character(char *to, uint32_t character)
{
	static const unsigned char marks[] = {0x00, 0xC0, 0xE0, 0xF0};
	int following = (character >= 0x80) + (character >= 0x800) + (character >= 0x10000);

	*to++ = (char) (marks[following] | character >> (6 * following));
	while (following-- > 0)
		*to++ = (char) (0x80 | (character >> (6 * following) & 0x3F));
	return to;
}

locale_t
open_unicode_locale(void)
{
	locale_t unicode = newlocale(LC_CTYPE_MASK, "C.UTF-8", (locale_t) 0);

	/* macOS lacks the first name. */
	return unicode != (locale_t) 0 ? unicode
								   : newlocale(LC_CTYPE_MASK, "en_US.UTF-8", (locale_t) 0);
}
