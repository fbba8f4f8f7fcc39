/*-------------------------------------------------------------------------
 *
 * task.c
 *	  Bind the id and the reason of a task, for cancel, redrive and settlements.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#include <jansson.h>

/* Read an id of bytes as rs_text_of_id writes it.  Return NULL for any other text. */
static rs_value
bytes_of_id(rs_arena *arena, const char *id)
{
	size_t length = strlen(id);
	char *bytes;

	if (strncmp(id, "\\x", 2) != 0 || length % 2 != 0 ||
		strspn(id + 2, "0123456789abcdefABCDEF") != length - 2)
		return RS_VALUE_NULL;
	bytes = rs_alloc(arena, length / 2);
	if (bytes == NULL)
		return RS_VALUE_NULL;
	for (size_t i = 2; i < length; i += 2)
		bytes[i / 2 - 1] = (char) strtol((const char[]){id[i], id[i + 1], '\0'}, NULL, 16);
	return (rs_value){.kind = RS_BYTES, .text = bytes, .length = length / 2 - 1};
}

/*
 * Return the value other than a text that an id can stand for, or NULL.  A column of SQLite without
 * a type does not find an integer by its text.
 */
rs_value
rs_decode_id(rs_dialect dialect, rs_arena *arena, const char *id)
{
	long long number = strtoll(id, NULL, 10);
	char digits[sizeof("-9223372036854775808")];

	(void) snprintf(digits, sizeof(digits), "%lld", number);
	if (dialect == RS_DIALECT_SQLITE && strcmp(digits, id) == 0)
		return rs_integer(number);
	return bytes_of_id(arena, id);
}

/* Bind :id to the id of the row that a user's text names, or to NULL if there is no such row. */
bool
rs_bind_task(rs_binding *with, const char *id)
{
	rs_rows found = {.arena = &with->plan->arena};
	const rs_value spellings[] = {rs_text(id),
								  rs_decode_id(with->session->driver->dialect, found.arena, id)};

	for (int i = 0; i < RS_COUNT_OF(spellings) && found.count == 0; i++)
	{
		with->value[RS_PARAM_ID] = spellings[i];
		if (!rs_run(with, RS_OP_FIND_TASK, &found))
			return false;
	}
	with->value[RS_PARAM_ID] = RS_VALUE_NULL;
	for (int i = 0; i < found.count; i++)
	{
		/* For MySQL, the text "12x" equals the number 12. */
		if (found.row[i]->kind != RS_INTEGER || strcmp(found.row[i]->text, id) == 0)
			with->value[RS_PARAM_ID] = found.row[i][0];
	}
	return rs_check_memory(with->session, found.arena);
}

/* Return the first column of some rows.  The caller checks their arena for failure. */
rs_ids
rs_ids_of(const rs_rows *rows)
{
	rs_ids ids = {.id = rs_alloc(rows->arena, sizeof(rs_value) * (size_t) (rows->count + 1))};

	for (; ids.id != NULL && ids.count < rows->count; ids.count++)
		ids.id[ids.count] = rows->row[ids.count][0];
	return ids;
}

/* Bind :origin to the headers that an end adds, and free them.  NULL means a lack of memory. */
bool
rs_bind_headers(rs_binding *with, rs_arena *arena, json_t *headers)
{
	char *text = json_dumps(headers, JSON_COMPACT);

	with->value[RS_PARAM_ORIGIN] = rs_text(rs_copy(arena, text));
	free(text);
	json_decref(headers);
	if (with->value[RS_PARAM_ORIGIN].kind == RS_TEXT)
		return true;
	return rs_out_of_memory(with->session->error);
}

/*
 * Return true if a statement that has failed to write headers may succeed with simpler ones.
 *
 * A column of MySQL may lack the characters or the room for them, and the errors for that depend
 * on the server.  An ordinary error undoes only its statement there.
 */
bool
rs_may_simplify_headers(const rs_session *session)
{
	return session->driver->dialect == RS_DIALECT_MYSQL && session->error->kind == RS_FAILED;
}

/*
 * Return true if a statement that has failed to write a reason into the headers is worth repeating,
 * and make the reason easier to store: first ASCII, then half as long.
 */
bool
rs_simplify_reason(const rs_session *session, char *reason)
{
	if (!rs_may_simplify_headers(session) || reason[0] == '\0')
		return false;
	if (!rs_make_ascii(reason))
		reason[strlen(reason) / 2] = '\0';
	return true;
}
