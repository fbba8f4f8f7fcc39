/*-------------------------------------------------------------------------
 *
 * autonomous_message.c
 *	  The messages between a session and the helper that executes its
 *	  autonomous statements.
 *
 * Values are sent as text, not in their binary form.  The caller's transaction may
 * have changed the definition of a type, and the helper does not see that change.
 * The type's input function checks each value.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "utils/guc.h"

#include "backend/api/autonomous/autonomous.h"
#include "backend/text_form.h"

int rs_autonomous_depth = 0;

const char *const rs_autonomous_settings[] = {
	"search_path", "TimeZone", "DateStyle", "IntervalStyle", "lc_monetary", "lock_timeout", NULL};

void
rs_put_number(StringInfo message, uint64 number)
{
	appendBinaryStringInfo(message, (const char *) &number, sizeof(number));
}

/* Append a text: its length including the final zero, then its bytes.  The length of NULL is 0. */
void
rs_put_text(StringInfo message, const char *text)
{
	Size length = text != NULL ? strlen(text) + 1 : 0;

	rs_put_number(message, length);
	if (text != NULL)
		appendBinaryStringInfo(message, text, (int) length);
}

static const char *
get_bytes(RsReader *reader, Size size)
{
	const char *bytes = reader->data;

	if (size > reader->left)
		elog(ERROR, "message of an autonomous session is too short");
	reader->data += size;
	reader->left -= size;
	return bytes;
}

uint64
rs_get_number(RsReader *reader)
{
	uint64 number;

	memcpy(&number, get_bytes(reader, sizeof(number)), sizeof(number));
	return number;
}

const char *
rs_get_text(RsReader *reader)
{
	Size length = rs_get_number(reader);

	return length > 0 ? get_bytes(reader, length) : NULL;
}

void
rs_put_error(StringInfo message, const ErrorData *error)
{
	rs_put_number(message, (uint64) error->sqlerrcode);
	rs_put_number(message, (uint64) error->internalpos);
	rs_put_text(message, error->message);
	rs_put_text(message, error->detail);
	rs_put_text(message, error->detail_log);
	rs_put_text(message, error->hint);
	rs_put_text(message, error->context);
	rs_put_text(message, error->internalquery);
	rs_put_text(message, error->schema_name);
	rs_put_text(message, error->table_name);
	rs_put_text(message, error->column_name);
	rs_put_text(message, error->datatype_name);
	rs_put_text(message, error->constraint_name);
}

ErrorData *
rs_get_error(RsReader *reader)
{
	ErrorData *error = palloc0(sizeof(ErrorData));

	error->elevel = ERROR;
	error->assoc_context = CurrentMemoryContext;
	error->sqlerrcode = (int) rs_get_number(reader);
	error->internalpos = (int) rs_get_number(reader);
	error->message = unconstify(char *, rs_get_text(reader));
	error->detail = unconstify(char *, rs_get_text(reader));
	error->detail_log = unconstify(char *, rs_get_text(reader));
	error->hint = unconstify(char *, rs_get_text(reader));
	error->context = unconstify(char *, rs_get_text(reader));
	error->internalquery = unconstify(char *, rs_get_text(reader));
	error->schema_name = unconstify(char *, rs_get_text(reader));
	error->table_name = unconstify(char *, rs_get_text(reader));
	error->column_name = unconstify(char *, rs_get_text(reader));
	error->datatype_name = unconstify(char *, rs_get_text(reader));
	error->constraint_name = unconstify(char *, rs_get_text(reader));
	return error;
}

int
rs_begin_transmission(void)
{
	int nest_level = rs_use_portable_styles();

	/* Names are then written with their schema. */
	rs_use_setting("search_path", "pg_catalog");
	rs_use_setting("lc_monetary", "C");
	rs_use_setting("array_nulls", "on");
	return nest_level;
}

void
rs_end_transmission(int nest_level)
{
	AtEOXact_GUC(true, nest_level);
}
