/*-------------------------------------------------------------------------
 *
 * dead_letters.c
 *	  ruststream.dead_letters: the newest dead letters of a subscription.
 *
 * If there are more than 10,000, the function chooses among the first 10,000 that it finds.
 *
 * A query can run code that users have attached to the table.  So the function executes its query
 * as the subscription's owner.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/inspect.h"
#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/own_statement.h"

#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "funcapi.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/tuplestore.h"

PG_FUNCTION_INFO_V1(rs_sql_dead_letters);

/*
 * Return an SQL expression for the column that plays a role.  The expression is an SQL NULL if the
 * table of the dead letters has no such column.
 */
static const char *
column(const RsQueue *queue, Oid relid, rs_role role, const char *type)
{
	const char *name = queue->table.column[role];

	if (name == NULL || get_attnum(relid, name) == InvalidAttrNumber)
		return psprintf("NULL::pg_catalog.%s", type);
	return psprintf("q.%s::pg_catalog.%s", quote_identifier(name), type);
}

/*
 * Return a query that reads at most 100 dead letters, from group $1 or from the dead-letter table.
 * The newest have the largest ids.  To stay fast, the query sorts only the first 10,000 dead
 * letters that it finds, so it can miss newer ones.
 */
static char *
query_text(const RsSubscription *subscription, Oid relid)
{
	const RsQueue *queue = &subscription->queue;
	bool is_table = OidIsValid(subscription->dead_letter_table);
	const char *processed_at = queue->table.column[RS_ROLE_PROCESSED_AT];
	StringInfoData sql;

	initStringInfo(&sql);
	appendStringInfo(&sql, "SELECT %s, %s, %s, %s FROM (SELECT * FROM (SELECT * FROM %s AS q",
					 column(queue, relid, RS_ROLE_ID, "text"),
					 column(queue, relid, RS_ROLE_ATTEMPT, "int8"),
					 column(queue, relid, RS_ROLE_PAYLOAD, "text"),
					 column(queue, relid, RS_ROLE_HEADERS, "json"), rs_relation_label(relid));
	if (!is_table)
		appendStringInfo(&sql, " WHERE q.%s OPERATOR(pg_catalog.=) $1",
						 quote_identifier(queue->table.column[RS_ROLE_GROUP]));
	if (!is_table && processed_at != NULL)
		appendStringInfo(&sql, " AND q.%s IS NULL", quote_identifier(processed_at));
	appendStringInfo(&sql, " LIMIT 10000) AS q ORDER BY q.%s DESC LIMIT 100) AS q",
					 quote_identifier(queue->table.column[RS_ROLE_ID]));
	return sql.data;
}

/* Called as the owner of the subscription. */
static void
inspect(RsSubscription *subscription, void *arg)
{
	const ReturnSetInfo *result = arg;
	const char *group = subscription->dead_letter_group;
	Oid types[] = {TEXTOID};
	Datum values[] = {CStringGetTextDatum(group != NULL ? group : "")};
	RsOwnStatement query = {.table = OidIsValid(subscription->dead_letter_table)
										 ? subscription->dead_letter_table
										 : subscription->queue.relid};

	if (subscription->copied || !subscription->policy.has_dead_letter ||
		subscription->queue.schedule != 0)
		return;
	query.text = query_text(subscription, query.table);
	rs_use_owners_settings(subscription);
	SPI_connect();
	rs_select(&query, 1, types, values);
	for (uint64 i = 0; i < SPI_processed; i++)
		tuplestore_puttuple(result->setResult, SPI_tuptable->vals[i]);
	SPI_finish();
}

/*
 * ruststream.dead_letters(subscription text) returns setof (id, attempt, payload,
 * headers), the newest first.  Errors: 42704 no such subscription; 42501 not a member of its owner;
 * 55P03 the table is locked; any error of a broken subscription.
 */
Datum
rs_sql_dead_letters(PG_FUNCTION_ARGS)
{
	char *name = text_to_cstring(PG_GETARG_TEXT_PP(0));
	int32 id = rs_subscription_id(name, false);
	Oid locked = InvalidOid;
	ErrorData *error;

	if (rs_subscription_visibility(id) != RS_SEES_ALL)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for subscription \"%s\"", name),
				errhint("Use a role that is a member of the subscription's owner."));
	InitMaterializedSRF(fcinfo, 0);
	error = rs_inspect(rs_subscription_row_by_id(id), inspect, fcinfo->resultinfo, &locked);
	if (error != NULL)
		ReThrowError(error);
	if (OidIsValid(locked))
		ereport(ERROR, errcode(ERRCODE_LOCK_NOT_AVAILABLE),
				errmsg("another session has locked %s", rs_relation_label(locked)));
	return (Datum) 0;
}
