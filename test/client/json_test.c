/*-------------------------------------------------------------------------
 *
 * json_test.c
 *	  Tests that valid JSON is accepted, and that errors are found at the right byte.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"
#include "tap.h"

#include <stdlib.h>
#include <string.h>

static const char *const valid[] = {
	"null",
	" true\r\n",
	"false",
	"0",
	"-0.5e-10",
	"1E+2",
	"\"\"",
	"[]",
	"{ }",
	"[1, [], {}, \"a\", null]",
	"{\"a\": {\"b\": [1]}, \"a\": 2, \"\": 3}",
	/* Numbers of any size. */
	"18446744073709551615",
	"-9223372036854775809",
	"1e400",
	"0.1234567890123456789012345678901",
	/* Each escape, an object key that contains U+0000, a pair of surrogates. */
	"\"\\\"\\\\\\/\\b\\f\\n\\r\\t\\u0000\\u00e9\"",
	"{\"\\u0000\": 1}",
	"\"\\ud83d\\uDE00\"",
	"\"\xC3\xA9\x7F\"",
};

/* Invalid texts, and the byte at which the error is found. */
static const struct
{
	const char *text;
	size_t problem;
} invalid[] = {
	{"", 0},
	{" ", 1},
	{"nul", 0},
	{"nullx", 4},
	{"01", 1},
	{"-", 1},
	{"1.", 2},
	{".5", 0},
	{"1e", 2},
	{"+1", 0},
	{"NaN", 0},
	{"[", 1},
	{"[1", 2},
	{"[1,]", 3},
	{"[,1]", 1},
	{"[1 2]", 3},
	{"[1}", 2},
	{"{", 1},
	{"{1: 2}", 1},
	{"{\"a\"}", 4},
	{"{\"a\":}", 5},
	{"{\"a\":1,}", 7},
	{"{\"a\":1", 6},
	{"]", 0},
	{"[]]", 2},
	{"1 2", 2},
	{"'a'", 0},
	{"\"a", 2},
	{"\"\n\"", 1},
	{"\"\\x\"", 2},
	{"\"true\0014", 5},
	{"\"\\u12\"", 5},
	{"\"\\ud800\"", 7},
	{"\"\\udc00\"", 7},
	{"\"\\ud800\\u0041\"", 13},
	{"\xEF\xBB\xBF{}", 0},
};

/* Return true if a text that opens "depth" brackets and closes "closed" of them is valid JSON. */
static bool
is_nested(int depth, int closed)
{
	size_t length = (size_t) (depth + closed);
	char *text = malloc(length);
	size_t problem;
	bool result;

	memset(text, '[', (size_t) depth);
	memset(text + depth, ']', (size_t) closed);
	result = rs_is_json(text, length, &problem);
	free(text);
	return result;
}

int
main(void)
{
	size_t problem;

	for (size_t i = 0; i < sizeof(valid) / sizeof(valid[0]); i++)
		ok(rs_is_json(valid[i], strlen(valid[i]), &problem), valid[i]);
	for (size_t i = 0; i < sizeof(invalid) / sizeof(invalid[0]); i++)
	{
		bool found = rs_is_json(invalid[i].text, strlen(invalid[i].text), &problem);

		if (!ok(!found && problem == invalid[i].problem, "invalid JSON is refused"))
			printf("# %s: %s, at %zu\n", invalid[i].text, found ? "taken" : "refused", problem);
	}
	ok(!rs_is_json("\"\xFF\"", 3, &problem), "invalid UTF-8 is refused");
	ok(!rs_is_json("\"\0\"", 3, &problem) && !rs_is_json("1\0", 2, &problem) &&
		   !rs_is_json("\"\\\0\"", 4, &problem) && !rs_is_json("\"\\u000\0\"", 8, &problem),
	   "zero bytes are refused");
	ok(is_nested(10000, 10000), "ten thousand nested arrays are accepted");
	ok(!is_nested(10001, 10001) && !is_nested(1000000, 0) && !is_nested(3, 2) && !is_nested(3, 4),
	   "deeper nesting and unbalanced brackets are refused");
	return done_testing();
}
