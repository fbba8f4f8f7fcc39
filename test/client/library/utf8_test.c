/*-------------------------------------------------------------------------
 *
 * utf8_test.c
 *	  Tests of the conversion to UTF-8 before text is stored.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"
#include "tap.h"

#include <string.h>

static void
becomes(const char *given, const char *expected, const char *what)
{
	char text[64];

	(void) snprintf(text, sizeof(text), "%s", given);
	rs_make_utf8(text);
	ok(strcmp(text, expected) == 0, what);
	ok(rs_is_utf8(text, strlen(text)), ".. and is UTF-8");
	ok((strcmp(given, expected) == 0) == rs_is_utf8(given, strlen(given)),
	   ".. and was changed only if it was invalid");
}

int
main(void)
{
	becomes("", "", "an empty text");
	becomes("caf\xC3\xA9 \xE2\x82\xAC \xF0\x9F\x98\x80",
			"caf\xC3\xA9 \xE2\x82\xAC \xF0\x9F\x98\x80", "valid UTF-8 is unchanged");
	becomes("\xFF\xFE x", "?? x", "invalid bytes");
	becomes("caf\xE9 noir", "caf? noir", "another encoding");
	becomes("\xC0\x80\xED\xA0\x80\xF4\x90\x80\x80.", "?????????.",
			"overlong, surrogate, beyond Unicode");
	becomes("x\xC3", "x", "a character that is truncated after one byte");
	becomes("x\xE2\x82", "x", ".. after two bytes");
	becomes("x\xF0\x9F\x98", "x", ".. after three bytes");
	becomes("\xA9\xA9", "??", "stray continuation bytes");
	return done_testing();
}
