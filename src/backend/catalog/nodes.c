/*-------------------------------------------------------------------------
 *
 * nodes.c
 *	  The definitions of distributed queues on all nodes of Citus.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/citus.h"
#include "backend/catalog/nodes.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"

/* Return true if this database has Citus, and our extension. */
static bool
has_definitions(void)
{
	return rs_has_citus() && rs_objects_if_installed() != NULL;
}

static bool
is_node(void)
{
	return DatumGetBool(rs_call_own("is_node", 0, NULL).value);
}

char *
rs_distribution_column(Oid relid)
{
	NullableDatum table = {ObjectIdGetDatum(relid)};

	return NameStr(*DatumGetName(rs_call_own("distribution_column", 1, &table).value));
}

bool
rs_nodes_know(Oid queue, const char *subscription)
{
	NullableDatum arguments[] = {{ObjectIdGetDatum(queue)}, {CStringGetTextDatum(subscription)}};

	/* A node has its rows from the coordinator. */
	return is_node() ||
		   DatumGetBool(rs_call_own("is_on_nodes", lengthof(arguments), arguments).value);
}

void
rs_nodes_check_queue(const RsSubscription *subscription, const char *handler)
{
	Oid queue = subscription->queue.relid;

	if (!subscription->queue.is_distributed)
		return;
	if (handler[0] == '\0')
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("a subscription of distributed queue %s needs a handler",
					   rs_relation_label(queue)),
				errdetail("Only the workers of a node can claim the rows of its shards."),
				errhint("Subscribe with a handler, or do not distribute the queue."));
	if (!rs_nodes_know(queue, ""))
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("the nodes do not know distributed queue %s", rs_relation_label(queue)),
				errdetail("The table was distributed after it was attached."),
				errhint("Call ruststream.attach_queue again. ruststream.definitions() returns the "
						"statement."));
}

void
rs_nodes_check_handler(const RsSubscription *subscription)
{
	Oid type = OIDOID;
	Datum function = ObjectIdGetDatum(subscription->handler.function);

	/* The functions of an extension come with it. */
	if (!subscription->queue.is_distributed || is_node() ||
		rs_catalog_execute("SELECT FROM pg_dist_object WHERE classid = 'pg_proc'::regclass AND "
						   "objid = $1 UNION ALL "
						   "SELECT FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = "
						   "$1 AND deptype = 'e'",
						   1, &type, &function, NULL) > 0)
		return;
	ereport(ERROR, errcode(ERRCODE_UNDEFINED_FUNCTION),
			errmsg("function %s does not exist on the nodes", subscription->handler.name),
			errdetail("Citus does not send a function that uses the type of a local table, even if "
					  "the table is distributed later."),
			rs_errremedy(psprintf("SELECT create_distributed_function(%s)",
								  quote_literal_cstr(subscription->handler.name))));
}

void
rs_nodes_resume(const RsRow *row)
{
	Oid type = TEXTOID;
	Datum name = rs_row_get(row, RS_SUBSCRIPTION_NAME);

	if (has_definitions() && !is_node() &&
		rs_nodes_know(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)),
					  TextDatumGetCString(name)))
		(void) rs_catalog_execute(
			"UPDATE ruststream_internal.node_definition SET resumes = resumes + 1 WHERE name = $1",
			1, &type, &name, NULL);
}

const char *
rs_nodes_own_subscriptions(void)
{
	return has_definitions() ? "NOT ruststream_internal.is_from_coordinator(queue)" : "true";
}

void
rs_nodes_send_names(void)
{
	if (has_definitions())
		(void) rs_catalog_execute("SELECT ruststream_internal.send_names()", 0, NULL, NULL, NULL);
}

int
rs_nodes_supervise(void)
{
	if (!has_definitions())
		return 0;
	/* This can wait for other nodes, so it comes before supervise_node locks the definitions. */
	(void) rs_call_as_extension("recover_prepared", 0, NULL);
	return DatumGetInt32(rs_call_own("supervise_node", 0, NULL).value);
}
