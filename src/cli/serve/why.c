/*-------------------------------------------------------------------------
 *
 * why.c
 *	  ruststream why: say why a task waits, on any database.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include <stdio.h>
#include <string.h>

#define MAX_LINE 65536

static void
print_line(const char *label, const char *text)
{
	char shown[MAX_LINE];

	if (text != NULL)
		printf("%s%s\n", label, printable(text, shown, sizeof(shown)));
}

/* Print a remedy line by line.  print_line escapes line breaks, which would make SQL invalid. */
static void
print_remedy(const char *remedy)
{
	for (const char *label = "remedy: "; remedy != NULL; label = "")
	{
		const char *end = remedy + strcspn(remedy, "\n");
		char line[MAX_LINE];

		(void) snprintf(line, sizeof(line), "%.*s", (int) (end - remedy), remedy);
		print_line(label, line);
		if (*end == '\0')
			break;
		remedy = end + 1;
	}
}

int
run_why(const request *asked, ruststream *db)
{
	source *from = source_connect(asked);
	json_t *answer;
	int failure = EXIT_FAILED;
	int result = EXIT_DONE;

	(void) db;
	if (from == NULL)
		return EXIT_NO_DATABASE;
	answer = from->ask(from, ASK_WHY, asked->words[0], optional_word(asked, 1));
	if (json_is_true(json_object_get(answer, "not_found")))
		failure = EXIT_NOT_FOUND;
	else if (json_is_true(json_object_get(answer, "not_installed")))
		failure = EXIT_NO_DATABASE;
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
		print_remedy(text_of(answer, "remedy"));
	}
	json_decref(answer);
	from->close(from);
	return result;
}
