/*-------------------------------------------------------------------------
 *
 * json_test.c
 *	  Tests the texts for which our check of JSON differs from the defaults of jansson.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"
#include "tap.h"

int
main(void)
{
	static const char *const valid[] = {"null", "[18446744073709551615]", "[\"\\u0000\"]"};
	size_t problem;

	for (int i = 0; i < RS_COUNT_OF(valid); i++)
		ok(rs_is_json(valid[i], strlen(valid[i]), &problem), valid[i]);
	ok(!rs_is_json("[1,]", 4, &problem) && problem == 4, "an error has its position");
	ok(!rs_is_json("1\0", 2, &problem), "a zero byte is refused");
	return done_testing();
}
