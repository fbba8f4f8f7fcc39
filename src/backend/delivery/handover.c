/*-------------------------------------------------------------------------
 *
 * handover.c
 *	  Let a worker continue from the position of the worker that it replaces.
 *
 * A worker that exits hands over its position, or workers that take turns would all fail on the
 * same rows.  Its last failed row becomes the floor (skip.c) of the next worker, which also
 * continues the walk (series.c).  This floor can hide urgent new rows, so it ends soon after the
 * failures do.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"

#include "utils/datum.h"

/* What a worker leaves to the next one. */
typedef struct Handover
{
	Oid id_type;
	int floor_claims;
	int failures;        /* see RsYield */
	RsPosition floor[2]; /* of the round and of a yield.  A NULL id in "values" means none */
	Oid series_type;     /* InvalidOid: the walk begins with the first series */
	char values[FLEXIBLE_ARRAY_MEMBER]; /* from datumSerialize: the two ids, and the series */
} Handover;

void
rs_hand_over(const RsEngine *engine)
{
	const RsSkipList *skipped = &engine->skipped;
	const RsIdType *id_type = &engine->id_type;
	const RsSkipped *floor[2] = {skipped->floor, skipped->yield.floor};
	int floor_claims = skipped->floor_claims > 0 ? skipped->floor_claims : RS_HANDOVER_CLAIMS;
	RsIdType series_type = {.oid = InvalidOid};
	NullableDatum series = rs_walk_position(engine, &series_type);
	Size size =
		offsetof(Handover, values) +
		datumEstimateSpace(series.value, series.isnull, series_type.byval, series_type.length);
	RsPosition position[2] = {{0}};
	Handover *handover;
	ListCell *cell;
	char *values;

	foreach (cell, skipped->rows)
	{
		if (((RsSkipped *) lfirst(cell))->waits_for_round)
			floor[0] = lfirst(cell);
	}
	/* The next worker would not know to which leaf the floors belong. */
	if (engine->leaves.current != NULL)
		return;
	if (floor[0] == NULL && skipped->yield.failures == 0 && !OidIsValid(series_type.oid))
		return;
	for (int i = 0; i < 2; i++)
	{
		if (floor[i] != NULL)
			position[i] = floor[i]->position;
		size +=
			datumEstimateSpace(position[i].id, floor[i] == NULL, id_type->byval, id_type->length);
	}
	handover = palloc(Max(size, sizeof(Handover)));
	*handover = (Handover){.id_type = id_type->oid,
						   .floor_claims = floor_claims,
						   .failures = skipped->yield.failures,
						   .floor = {position[0], position[1]},
						   .series_type = series_type.oid};
	values = handover->values;
	for (int i = 0; i < 2; i++)
		datumSerialize(position[i].id, floor[i] == NULL, id_type->byval, id_type->length, &values);
	datumSerialize(series.value, series.isnull, series_type.byval, series_type.length, &values);
	rs_duty_leave_handover(engine->subscription_id, handover, size);
}

void
rs_take_over(RsEngine *engine)
{
	RsSkipList *skipped = &engine->skipped;
	RsSkipped **floor[2] = {&skipped->floor, &skipped->yield.floor};
	Handover *handover;
	NullableDatum series;
	char *values;

	if (rs_skipped_until(engine) != 0)
		return;
	handover = rs_duty_take_handover(engine->subscription_id);
	if (handover == NULL || handover->id_type != engine->id_type.oid)
		return;
	values = handover->values;
	for (int i = 0; i < 2; i++)
	{
		bool isnull;

		handover->floor[i].id = datumRestore(&values, &isnull);
		rs_skipped_free(engine, floor[i]);
		if (!isnull)
			*floor[i] = rs_skipped_create(engine, handover->floor[i], rs_steady_now());
	}
	if (skipped->floor != NULL)
	{
		/* The floor has no delay, so it ends as soon as a claim finds nothing. */
		skipped->floor->until = DT_NOBEGIN;
		skipped->floor_claims = handover->floor_claims;
	}
	skipped->yield.failures = handover->failures;
	series.value = datumRestore(&values, &series.isnull);
	rs_continue_walk(engine, handover->series_type, series);
}
