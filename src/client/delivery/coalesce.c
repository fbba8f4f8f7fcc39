/*-------------------------------------------------------------------------
 *
 * coalesce.c
 *	  Replace the rows of a partition key by the newest one, during a claim.
 *
 * A "bundle" is the rows of one key that are due or wait for a retry.  The claim ends all of them
 * except the newest, which is then an ordinary task.  So settlements and cancel know nothing of
 * runs.
 *
 * If a constraint or a trigger refuses the end of a row, the claim takes the due row that it has
 * found.  So the refused row fails its own settlement, and other keys are not affected.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <jansson.h>
#include <string.h>

/* The columns of RS_OP_LIST_BUNDLE. */
enum
{
	BUNDLE_ID,
	BUNDLE_PRIORITY /* the most urgent one of the whole bundle */
};

/* Lock the listed rows.  Remove those from the list that another session has locked or changed. */
static bool
lock_bundle(rs_binding *with, rs_rows *bundle)
{
	int locked = 0;

	/* SQLite has locked the whole database. */
	if (rs_count_statements(with, RS_OP_LOCK_LISTED) == 0)
		return true;
	for (int i = 0; i < bundle->count; i++)
	{
		with->value[RS_PARAM_ID] = bundle->row[i][BUNDLE_ID];
		if (!rs_run(with, RS_OP_LOCK_LISTED, NULL))
			return false;
		if (with->session->found > 0)
			bundle->row[locked++] = bundle->row[i];
	}
	bundle->count = locked;
	return true;
}

/* On MariaDB, KILL QUERY can make a statement skip its row, which would then run last. */
static bool
try_to_end(rs_binding *with)
{
	if (!rs_run(with, RS_OP_END_REPLACED, NULL))
		return false;
	if (with->session->found == 0 && with->session->driver->dialect == RS_DIALECT_MYSQL)
		return rs_refuse(with->session, NULL, "a replaced row was not ended");
	return true;
}

/* End the bound row.  If that fails, omit the bound reason, because the headers may lack room. */
static bool
end_replaced(rs_binding with)
{
	if (try_to_end(&with))
		return true;
	/* Only MySQL limits a column's length.  An ordinary error undoes only its statement there. */
	if (with.session->driver->dialect != RS_DIALECT_MYSQL || with.session->error->kind != RS_FAILED)
		return false;
	with.value[RS_PARAM_ORIGIN] = RS_VALUE_NULL;
	return try_to_end(&with);
}

/* End the older rows of a bundle.  The found row comes last, so that it remains after a failure. */
static bool
end_older_rows(rs_binding with, const rs_rows *bundle, const rs_value *found_id)
{
	const char *found_text = rs_text_of_id(bundle->arena, found_id);
	bool ends_found = false;

	for (int i = 0; i < bundle->count - 1; i++)
	{
		const char *text = rs_text_of_id(bundle->arena, &bundle->row[i][BUNDLE_ID]);

		with.value[RS_PARAM_ID] = bundle->row[i][BUNDLE_ID];
		if (text != NULL && found_text != NULL && strcmp(text, found_text) == 0)
			ends_found = true;
		else if (!end_replaced(with))
			return false;
	}
	with.value[RS_PARAM_ID] = *found_id;
	return !ends_found || end_replaced(with);
}

/* Return true if the last error was an ordinary one that has undone only its statement. */
static bool
is_refusal(rs_session *session)
{
	/* On SQLite, a trigger can roll back the whole transaction. */
	return session->error->kind == RS_FAILED && (session->driver->dialect == RS_DIALECT_MYSQL ||
												 session->driver->left_open(session) != NULL);
}

/*
 * End all rows of a locked bundle except the newest, which becomes due and gets their priority.
 * Change *id from the found row to the newest one, unless the table refuses to end a row.
 */
static bool
replace_older_rows(rs_binding *with, const rs_rows *bundle, rs_value *id)
{
	const rs_value *newest = bundle->row[bundle->count - 1];
	json_t *headers = json_pack("{ss+}", "ruststream-reason", "replaced by task ",
								rs_text_of_id(bundle->arena, &newest[BUNDLE_ID]));

	/* JSON cannot name an id that is not valid UTF-8. */
	if (headers != NULL && !rs_bind_headers(with, bundle->arena, headers))
		return false;
	if (!end_older_rows(*with, bundle, id))
		return is_refusal(with->session);
	*id = newest[BUNDLE_ID];
	with->value[RS_PARAM_ID] = newest[BUNDLE_ID];
	with->value[RS_PARAM_PRIORITY] = newest[BUNDLE_PRIORITY];
	if (!rs_bind_due(with, 0) || !rs_run(with, RS_OP_PROMOTE_NEWEST, NULL))
		return false;

	/*
	 * With row locks, a cancel or a timeout rolls back the delivery's whole transaction.  Commit
	 * now, so that the replaced rows do not come back.  The session keeps the lock of the key.
	 */
	if (with->plan->form == RS_FORM_ROW_LOCK)
		return with->session->driver->commit_and_chain(with->session);
	return true;
}

/*
 * Claim the newest row of the found row's bundle, and return it in place of the found row.  A row
 * without a key has no bundle.  Return no row if another session has just locked the newest one,
 * or if this process still holds a row of the bundle.
 */
bool
rs_coalesce(ruststream_worker *worker, rs_binding *with, rs_rows *found)
{
	rs_value id = found->row[0][RS_CLAIMED_ID];
	rs_rows bundle = {.arena = found->arena};

	with->value[RS_PARAM_ID] = id;
	if (!rs_run(with, RS_OP_LIST_BUNDLE, &bundle))
		return false;
	found->count = 0;
	if (rs_is_any_held(worker, &bundle))
	{
		/* A search skips the older rows together with the newest one, but only if that is due. */
		rs_hold_back(worker, &bundle.row[bundle.count - 1][BUNDLE_ID]);
		rs_hold_back(worker, &id);
		return true;
	}
	if (!lock_bundle(with, &bundle))
		return false;
	if (bundle.count > 1 && !replace_older_rows(with, &bundle, &id))
		return false;
	with->value[RS_PARAM_ID] = id;
	return rs_run(with, RS_OP_CLAIM_BUNDLE_ROW, found);
}
