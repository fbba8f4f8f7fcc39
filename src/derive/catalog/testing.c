/*-------------------------------------------------------------------------
 *
 * testing.c
 *	  The settings for the tests of the views.  Releases do not contain them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"

#include "access/parallel.h"
#include "access/xact.h"
#include "executor/executor.h"
#include "utils/builtins.h"

#ifdef RUSTSTREAM_FAILPOINTS

static char *test_clock;
static ExecutorStart_hook_type previous_hook;

int rs_key_limit = INT_MAX;
int rs_load_limit = RS_LOAD_LIMIT;

/* Let now() and its relatives return the time in ruststream_derive.clock, unless that is empty. */
void
rs_set_test_clock(void)
{
	int worker_number = ParallelWorkerNumber;
	TimestampTz now;

	if (test_clock[0] == '\0')
		return;
	now = DatumGetTimestampTz(DirectFunctionCall3(timestamptz_in, CStringGetDatum(test_clock),
												  ObjectIdGetDatum(InvalidOid), Int32GetDatum(-1)));
	/* Only this function can set the time, and it asserts that a parallel worker calls it. */
	ParallelWorkerNumber = 0;
	SetParallelStartTimestamps(now, now);
	ParallelWorkerNumber = worker_number;
}

static void
start_executor(QueryDesc *query, int flags)
{
	rs_set_test_clock();
	(previous_hook != NULL ? previous_hook : standard_ExecutorStart)(query, flags);
}

void
rs_derive_testing_init(void)
{
	previous_hook = ExecutorStart_hook;
	ExecutorStart_hook = start_executor;
	DefineCustomStringVariable("ruststream_derive.clock",
							   "Sets the time of now() (test builds only).", NULL, &test_clock, "",
							   PGC_USERSET, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("ruststream_derive.key_limit",
							"Limits the keys that a run writes at once (test builds only).", NULL,
							&rs_key_limit, INT_MAX, 1, INT_MAX, PGC_USERSET, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("ruststream_derive.load_limit",
							"Sets the percentage of a core that crowds views (test builds only).",
							NULL, &rs_load_limit, RS_LOAD_LIMIT, 0, INT_MAX, PGC_SIGHUP, 0, NULL,
							NULL, NULL);
}

#endif /* RUSTSTREAM_FAILPOINTS */
