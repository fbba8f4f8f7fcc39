/*-------------------------------------------------------------------------
 *
 * why.c
 *	  ruststream why: say why a task waits, on any database.
 *
 *-------------------------------------------------------------------------
 */
#include "serve/serve.h"

#include <stdio.h>

static void
print_line(const char *label, const char *text)
{
	char shown[8192];

	if (text != NULL)
		printf("%s%s\n", label, printable(text, shown, sizeof(shown)));
}

int
run_why(const request *asked, ruststream *db)
{
	source *from = source_connect(asked);
	json_t *answer;
	int failure;
	int result = EXIT_DONE;

	(void) db;
	if (from == NULL)
		return EXIT_NO_DATABASE;
	answer = from->ask(from, ASK_WHY, asked->words[0], asked->words[1]);
	failure = json_is_true(json_object_get(answer, "not_found")) ? EXIT_NOT_FOUND : EXIT_FAILED;
	if (source_report(asked, answer, failure))
		result = failure;
	else if (asked->json)
	{
		(void) json_dumpf(answer, stdout, JSON_COMPACT);
		putchar('\n');
	}
	else
	{
		print_line("", text_of(answer, "explanation"));
		print_line("cause:  ", text_of(answer, "cause"));
		print_line("remedy: ", text_of(answer, "remedy"));
	}
	json_decref(answer);
	from->close(from);
	return result;
}
