/*-------------------------------------------------------------------------
 *
 * explain.c
 *	  The output of "ruststream explain".
 *
 * Notes and missing indexes are too long for a column.  So they follow the table, which refers to
 * them by number.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

#include <libpq-fe.h>

/* The columns of explain.sql.  Those before NOTE form the table. */
enum
{
	VIEW,
	KEY,
	SOURCE,
	METHOD,
	COST,
	NOTE,
	MISSING_INDEX,
	AS_JSON
};

#define HEADING (-1)
#define CELL_SIZE 1024

/* Return the number of terminal columns that a text in UTF-8 takes. */
static int
width_of(const char *text)
{
	int encoding = pg_char_to_encoding("UTF8");
	int width = 0;

	for (; *text != '\0'; text += PQmblenBounded(text, encoding))
		width += PQdsplen(text, encoding);
	return width;
}

/* Copy a cell of a row, or of the HEADING, into a buffer of CELL_SIZE.  Return its width. */
static int
read_cell(const PGresult *result, int row, int column, char *cell)
{
	const char *text = PQfname(result, column);

	if (row != HEADING)
		text = PQgetvalue(result, row, column);
	if (text[0] == '\0')
		text = "-";
	return width_of(printable(text, cell, CELL_SIZE));
}

static bool
has_note(const PGresult *result, int row)
{
	return !PQgetisnull(result, row, NOTE) || !PQgetisnull(result, row, MISSING_INDEX);
}

static void
print_table(const PGresult *result)
{
	char cell[CELL_SIZE];
	int widths[NOTE] = {0};
	int notes = 0;

	for (int row = HEADING; row < PQntuples(result); row++)
	{
		for (int column = VIEW; column < NOTE; column++)
		{
			int width = read_cell(result, row, column, cell);

			if (width > widths[column])
				widths[column] = width;
		}
	}
	for (int row = HEADING; row < PQntuples(result); row++)
	{
		for (int column = VIEW; column < NOTE; column++)
		{
			int padding = widths[column] - read_cell(result, row, column, cell);

			if (column == COST)
				printf("%*s%s", padding, "", cell);
			else
				printf("%s%*s  ", cell, padding, "");
		}
		if (row != HEADING && has_note(result, row))
			printf("  [%d]", ++notes);
		putchar('\n');
	}
}

/* Print each line of a text with an indent.  Return false if there is not enough memory. */
static bool
print_lines(const char *text)
{
	size_t size = 4 * strlen(text) + 6; /* a statement must not be truncated */
	char *lines = strdup(text);
	char *shown = malloc(size);
	bool has_memory = lines != NULL && shown != NULL;

	for (char *rest = lines; has_memory && rest != NULL && *rest != '\0';)
		printf("    %s\n", printable(strsep(&rest, "\n"), shown, size));
	free(lines);
	free(shown);
	return has_memory;
}

static int
print_notes(const request *asked, const PGresult *result)
{
	char view[CELL_SIZE];
	int notes = 0;

	for (int row = 0; row < PQntuples(result); row++)
	{
		if (!has_note(result, row))
			continue;
		(void) read_cell(result, row, VIEW, view);
		printf("\n[%d] %s\n", ++notes, view);
		if (!print_lines(PQgetvalue(result, row, NOTE)) ||
			!print_lines(PQgetvalue(result, row, MISSING_INDEX)))
			return fail_with(asked, EXIT_FAILED, "out of memory");
	}
	return EXIT_DONE;
}

int
show_explanation(const request *asked, const PGresult *result)
{
	if (asked->json)
	{
		putchar('[');
		for (int row = 0; row < PQntuples(result); row++)
			printf("%s%s", row > 0 ? "," : "", PQgetvalue(result, row, AS_JSON));
		puts("]");
		return EXIT_DONE;
	}
	if (PQntuples(result) == 0)
	{
		puts("no materialized views");
		return EXIT_DONE;
	}
	print_table(result);
	return print_notes(asked, result);
}
