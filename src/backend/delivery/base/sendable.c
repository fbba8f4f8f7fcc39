/*-------------------------------------------------------------------------
 *
 * sendable.c
 *	  Keep a warning from becoming an error because of the client's encoding, and limit its size.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/base/base.h"

#include "mb/pg_wchar.h"
#include "miscadmin.h"

/* The limit of each text in a warning, as in the history of failures. */
#define MAX_SENT_BYTES 8192

/* Return true if the client's encoding has all characters of a text. */
static bool
client_can_read(const char *text)
{
	MemoryContext context = CurrentMemoryContext;
	uint32 held_interrupts = InterruptHoldoffCount;
	uint32 held_cancels = QueryCancelHoldoffCount;
	volatile bool result = true;

	/* A conversion holds no resources, so its error needs no rollback. */
	PG_TRY();
	{
		char *converted = pg_server_to_client(text, (int) strlen(text));

		if (converted != text)
			pfree(converted);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(context);
		FlushErrorState();
		/* Each error resets these counts. */
		InterruptHoldoffCount = held_interrupts;
		QueryCancelHoldoffCount = held_cancels;
		result = false;
	}
	PG_END_TRY();
	return result;
}

const char *
rs_sendable(const char *text)
{
	char *ascii;

	if (text == NULL)
		return NULL;
	if (strlen(text) > MAX_SENT_BYTES)
		text = psprintf("%.*s...", rs_clipped_length(text, MAX_SENT_BYTES), text);
	if (client_can_read(text))
		return text;
	ascii = pstrdup(text);
	for (char *at = ascii; *at != '\0'; at++)
	{
		if (IS_HIGHBIT_SET(*at))
			*at = '?';
	}
	return ascii;
}
