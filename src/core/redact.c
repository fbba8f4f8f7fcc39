/*-------------------------------------------------------------------------
 *
 * redact.c
 *	  Remove quoted rows from the text of an error.
 *
 * A task's row keeps the error that has ended the task.  A role that may read the queue may lack
 * the privilege to read the tables that the handler uses.  But database drivers copy the server's
 * detail, such as "Failing row contains (..)", into their exceptions, and so into tracebacks and
 * the output of programs.  The recorded failure keeps the whole text.
 *
 * Twin: src/python/pg_ruststream/execution/results.py
 * Twin: src/sql/plain/delivery/settle/settle.sql
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

#include <string.h>

/*
 * A value can contain line breaks and parentheses, so neither shows where a row ends.  Continue
 * only at the next exception of a chain.
 */
#define NEXT_EXCEPTION "\nTraceback (most recent call last):\n"

#define DOTS 3

/* The text between "start" and "end" can quote a row.  If "end" is missing, all the rest can. */
typedef struct quotation
{
	const char *start;
	const char *end;
} quotation;

static const quotation quotations[] = {
	{"DETAIL: ", NEXT_EXCEPTION},               /* libpq's label */
	{"CONTEXT: ", NEXT_EXCEPTION},              /* .. of statements, and of the input of COPY */
	{"Failing row contains (", NEXT_EXCEPTION}, /* the detail of a check, without its label */
	{")=(", NEXT_EXCEPTION},                    /* .. and that of a key */
	{"[SQL: ", NEXT_EXCEPTION},                 /* SQLAlchemy's statement and parameters */
	{"Duplicate entry '", "' for key "},        /* MySQL's message */
};

/* Return the quotation that starts at the beginning of a text, or NULL. */
static const quotation *
quotation_at(const char *text)
{
	for (size_t i = 0; i < sizeof(quotations) / sizeof(quotations[0]); i++)
	{
		if (strncmp(text, quotations[i].start, strlen(quotations[i].start)) == 0)
			return &quotations[i];
	}
	return NULL;
}

void
rs_redact(char *text)
{
	const char *rest = text;

	while (*rest != '\0')
	{
		const quotation *found = quotation_at(rest);
		const char *end;

		for (size_t kept = found != NULL ? strlen(found->start) : 1; kept > 0; kept--)
			*text++ = *rest++;
		if (found == NULL)
			continue;
		end = strstr(rest, found->end);
		if (end == NULL)
			end = rest + strlen(rest);
		/* The text must not grow, so a shorter part gets fewer dots. */
		for (int i = 0; i < DOTS && i < end - rest; i++)
			*text++ = '.';
		rest = end;
	}
	*text = '\0';
}
