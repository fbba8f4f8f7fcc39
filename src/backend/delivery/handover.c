/*-------------------------------------------------------------------------
 *
 * handover.c
 *	  Let a worker continue from the position of the worker that it replaces.
 *
 * A worker that exits hands over its position, or successive workers would all fail on the
 * same rows.  Its last failed row becomes the lower bound (skip.c) of the next worker, which also
 * continues the group scan (ordering_group.c).  This lower bound can hide urgent new rows, so it
 * ends soon after the failures do.  Each leaf has its own lower bounds.
 *
 * The counts of transient failures precede these positions.  Without them, a row would never reach
 * the limit if a schedule replaces the worker often.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"

#include "lib/stringinfo.h"
#include "utils/datum.h"

/* The position in one leaf.  A worker leaves a series of these, and the last one has no id_type. */
typedef struct Handover
{
	Oid id_type;
	Oid leaf; /* InvalidOid: the whole queue */
	int size;
	int lower_bound_claims;
	int failures;              /* see RsYield */
	RsPosition lower_bound[2]; /* of the round and of a yield.  A NULL id in "values" means none */
	Oid ordering_group_type;   /* InvalidOid: the group scan begins with the first ordering group */
	/* from datumSerialize: the two ids, and the ordering group */
	char values[FLEXIBLE_ARRAY_MEMBER];
} Handover;

/* Append this many zero bytes, and return their address. */
static Handover *
append(StringInfo buffer, Size size)
{
	enlargeStringInfo(buffer, (int) size);
	buffer->len += (int) size;
	return memset(buffer->data + buffer->len - size, 0, size);
}

static void
hand_over_leaf(const RsEngine *engine, Oid leaf, const RsSkipList *skipped, StringInfo buffer)
{
	const RsIdType *id_type = &engine->id_type;
	const RsSkipped *lower_bound[2] = {skipped->lower_bound, skipped->yield.lower_bound};
	int lower_bound_claims =
		skipped->lower_bound_claims > 0 ? skipped->lower_bound_claims : RS_HANDOVER_CLAIMS;
	RsIdType ordering_group_type = {.oid = InvalidOid};
	NullableDatum ordering_group = rs_group_scan_position(engine, &ordering_group_type);
	Size size = sizeof(Handover) + datumEstimateSpace(ordering_group.value, ordering_group.isnull,
													  ordering_group_type.byval,
													  ordering_group_type.length);
	RsPosition position[2] = {{0}};
	Handover *handover;
	ListCell *cell;
	char *values;

	foreach (cell, skipped->rows)
	{
		if (((RsSkipped *) lfirst(cell))->waits_for_round)
			lower_bound[0] = lfirst(cell);
	}
	if (lower_bound[0] == NULL && skipped->yield.failures == 0 &&
		(OidIsValid(leaf) || !OidIsValid(ordering_group_type.oid)))
		return;
	for (int i = 0; i < 2; i++)
	{
		if (lower_bound[i] != NULL)
			position[i] = lower_bound[i]->position;
		size += datumEstimateSpace(position[i].id, lower_bound[i] == NULL, id_type->byval,
								   id_type->length);
	}
	handover = append(buffer, MAXALIGN(size));
	*handover = (Handover){.id_type = id_type->oid,
						   .leaf = leaf,
						   .size = (int) MAXALIGN(size),
						   .lower_bound_claims = lower_bound_claims,
						   .failures = skipped->yield.failures,
						   .lower_bound = {position[0], position[1]},
						   .ordering_group_type = ordering_group_type.oid};
	values = handover->values;
	for (int i = 0; i < 2; i++)
		datumSerialize(position[i].id, lower_bound[i] == NULL, id_type->byval, id_type->length,
					   &values);
	datumSerialize(ordering_group.value, ordering_group.isnull, ordering_group_type.byval,
				   ordering_group_type.length, &values);
	Assert(values <= (char *) handover + handover->size);
}

/* Append the counts that are not zero, and then an empty entry. */
static void
hand_over_transients(const RsTransients *transient, StringInfo buffer)
{
	StaticAssertStmt(sizeof(RsTransient) % MAXIMUM_ALIGNOF == 0, "the positions must stay aligned");

	for (int i = 0; i < RS_MAX_TRANSIENT; i++)
	{
		if (transient->rows[i].count > 0)
			appendBinaryStringInfo(buffer, (const char *) &transient->rows[i], sizeof(RsTransient));
	}
	(void) append(buffer, sizeof(RsTransient));
}

void
rs_hand_over(RsEngine *engine)
{
	StringInfoData buffer;

	initStringInfo(&buffer);
	hand_over_transients(&engine->claims.transient, &buffer);
	if (engine->claims.leaves.current == NULL)
		hand_over_leaf(engine, InvalidOid, &engine->claims.skipped, &buffer);
	for (int i = 0; i < list_length(engine->claims.leaves.states); i++)
	{
		Oid leaf;
		const RsSkipList *skipped = rs_leaves_skipped(engine, i, &leaf);

		hand_over_leaf(engine, leaf, skipped, &buffer);
	}
	if (buffer.len == sizeof(RsTransient))
		return;
	(void) append(&buffer, sizeof(Handover));
	rs_sub_leave_handover(engine->subscription_id, buffer.data, buffer.len);
}

/* Return the skipped rows of a leaf, or of the whole queue.  Return NULL if the engine has none. */
static RsSkipList *
skipped_of(RsEngine *engine, Oid leaf)
{
	if (!OidIsValid(leaf))
		return engine->claims.leaves.current == NULL ? &engine->claims.skipped : NULL;
	for (int i = 0; i < list_length(engine->claims.leaves.states); i++)
	{
		Oid relid;
		RsSkipList *skipped = rs_leaves_skipped(engine, i, &relid);

		if (relid == leaf)
			return skipped;
	}
	return NULL;
}

static void
take_over_leaf(RsEngine *engine, Handover *handover, RsSkipList *skipped)
{
	RsSkipped **lower_bound[2] = {&skipped->lower_bound, &skipped->yield.lower_bound};
	char *values = handover->values;
	NullableDatum ordering_group;

	for (int i = 0; i < 2; i++)
	{
		bool isnull;

		handover->lower_bound[i].id = datumRestore(&values, &isnull);
		rs_skipped_free(engine, lower_bound[i]);
		if (!isnull)
			*lower_bound[i] = rs_skipped_create(engine, handover->lower_bound[i], rs_steady_now());
	}
	if (skipped->lower_bound != NULL)
	{
		/* The lower bound has no delay, so it ends as soon as a claim finds nothing. */
		skipped->lower_bound->until = DT_NOBEGIN;
		skipped->lower_bound_claims = handover->lower_bound_claims;
	}
	skipped->yield.failures = handover->failures;
	ordering_group.value = datumRestore(&values, &ordering_group.isnull);
	rs_continue_group_scan(engine, handover->ordering_group_type, ordering_group);
}

void
rs_take_over(RsEngine *engine)
{
	RsTransient *transient;

	if (rs_skipped_until(engine) != 0)
		return;
	transient = rs_sub_take_handover(engine->subscription_id);
	if (transient == NULL)
		return;
	for (; transient->count > 0; transient++)
		engine->claims.transient.rows[transient->id_hash % RS_MAX_TRANSIENT] = *transient;
	for (Handover *handover = (Handover *) (transient + 1);
		 handover->id_type == engine->id_type.oid;
		 handover = (Handover *) ((char *) handover + handover->size))
	{
		RsSkipList *skipped = skipped_of(engine, handover->leaf);

		if (skipped != NULL && skipped->rows == NIL && skipped->lower_bound == NULL)
			take_over_leaf(engine, handover, skipped);
	}
}
