/*-------------------------------------------------------------------------
 *
 * citus.c
 *	  Recognize the tables of Citus, and list the shards on this node.
 *
 * When Citus moves a shard, the old copy stays for a while, with all its tasks.  Citus keeps only
 * statements on the shell away from it, and ours name the shard.  So each transaction that changes
 * a shard holds the lock that a move needs (RsLeaf.move_lock), and then checks that the shell has
 * not been invalidated.  A move sends that invalidation before it releases the lock.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"

#include "catalog/pg_class.h"
#include "catalog/pg_namespace_d.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/snapmgr.h"

/*
 * The last field of the advisory lock by which Citus protects the placement of colocated shards.
 * Its function lock_shard_metadata would wait, so we build the tag.  test/citus compares the two.
 */
#define COLOCATED_SHARDS_LOCK 8

bool
rs_has_citus(void)
{
	return OidIsValid(get_relname_relid("pg_dist_partition", PG_CATALOG_NAMESPACE));
}

static void
refuse_queue(const RsQueue *queue, const char *feature, const char *reason, const char *hint)
{
	ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("distributed queue %s cannot have %s", rs_relation_label(queue->relid), feature),
			errdetail("%s", reason), errhint("%s", hint));
}

bool
rs_check_citus_queue(const RsQueue *queue)
{
	NullableDatum table = {.value = ObjectIdGetDatum(queue->relid)};
	NullableDatum kind = {.isnull = true};

	if (rs_has_citus())
		kind = rs_call_own("citus_kind", 1, &table);
	if (kind.isnull)
		return false;
	if (strcmp(TextDatumGetCString(kind.value), "distributed table") != 0)
		ereport(
			ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("%s is a %s of Citus, which cannot be a queue", rs_relation_label(queue->relid),
				   TextDatumGetCString(kind.value)),
			errhint("Distribute the table by a column, or use an ordinary table that is not in a "
					"distributed schema, and has no foreign key to a reference table."));
	if (get_rel_relkind(queue->relid) != RELKIND_RELATION)
		refuse_queue(queue, "partitions", "Its shards would be partitioned, too.",
					 "Distribute a table that is not partitioned.");
	if (rs_table_form(&queue->table) != RS_FORM_ROW_LOCK)
		refuse_queue(queue, "leases or advisory locks",
					 "Its shard could move to another node during a delivery.",
					 "Use the row lock form.");
	if (rs_table_ordering(&queue->table) != RS_ORDERING_NONE)
		refuse_queue(queue, "FIFO groups or partition keys",
					 "Each node draws ids from its own range, so they do not show which task came "
					 "first.",
					 "Leave out fifo and the partition key, or do not distribute the queue.");
	return true;
}

void
rs_refuse_distributed(const RsQueue *queue, const char *functions)
{
	if (queue->is_distributed)
		ereport(
			ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("%s do not support distributed queue %s", functions,
				   rs_relation_label(queue->relid)),
			errdetail("Only the workers of a node can claim the rows of its shards."),
			errhint("Set workers to 1 or more, and read or change the rows with ordinary SQL."));
}

/* Make a leaf from a row of the query in rs_local_shards: name, position, colocation id. */
static RsLeaf *
read_shard(Oid shell, HeapTuple tuple, TupleDesc columns)
{
	RsLeaf *leaf = palloc0(sizeof(RsLeaf));
	const char *name = SPI_getvalue(tuple, columns, 1);
	bool isnull;

	leaf->relid = get_relname_relid(name, get_rel_namespace(shell));
	/* Citus knows a shard only by its name, under which another role could create a table. */
	if (rs_relation_owner(leaf->relid) != rs_relation_owner(shell))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("shard %s of table %s is missing, or has another owner than the table", name,
					   rs_relation_label(shell)),
				errhint("Compare the tables of this node with the view citus_shards."));
	SET_LOCKTAG_ADVISORY(
		leaf->move_lock, MyDatabaseId, DatumGetInt32(SPI_getbinval(tuple, columns, 2, &isnull)),
		DatumGetInt32(SPI_getbinval(tuple, columns, 3, &isnull)), COLOCATED_SHARDS_LOCK);
	rs_watch_relation(leaf->relid);
	return leaf;
}

List *
rs_local_shards(Oid shell)
{
	static const char query[] =
		"SELECT name[cardinality(name)], s.position, t.colocationid "
		"FROM (SELECT shardid, rank() OVER (ORDER BY shardminvalue::int)::int - 1 AS position "
		"FROM pg_dist_shard WHERE logicalrelid = $1) AS s "
		"JOIN pg_dist_placement USING (shardid) JOIN pg_dist_local_group USING (groupid) "
		"JOIN pg_dist_partition AS t ON t.logicalrelid = $1, "
		"parse_ident(shard_name($1, s.shardid)) AS name ORDER BY s.position";
	MemoryContext context = CurrentMemoryContext;
	Oid type = REGCLASSOID;
	Datum value = ObjectIdGetDatum(shell);
	List *shards = NIL;
	RsIdentity caller;

	rs_become(GetUserId(), &caller);
	rs_ignore_search_path();
	SPI_connect();
	/* The transaction's snapshot may show a shard that has moved. */
	if (SPI_execute_snapshot(SPI_prepare(query, 1, &type), &value, NULL, GetLatestSnapshot(),
							 InvalidSnapshot, /* read_only */ false, /* fire_triggers */ false,
							 /* tcount */ 0) != SPI_OK_SELECT)
		elog(ERROR, "could not list the shards of %s", rs_relation_label(shell));
	MemoryContextSwitchTo(context);
	for (uint64 i = 0; i < SPI_processed; i++)
		shards = lappend(shards, read_shard(shell, SPI_tuptable->vals[i], SPI_tuptable->tupdesc));
	SPI_finish();
	rs_become_again(&caller);
	return shards;
}
