/*-------------------------------------------------------------------------
 *
 * absent.c
 *	  Replace all other files of derive/ in a build with with_derive=no.
 *
 * The methods act as in a database without the extension ruststream_derive.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "derive/derive.h"
#include "backend/derive_methods.h"

#include "utils/builtins.h"

static void
refuse(void)
{
	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("this build of ruststream does not support derive and on_change"),
			errhint("Install a build that was made without with_derive=no."));
}

static void
load(const RsRow *row, RsSubscription *subscription)
{
	refuse();
}

static void
ignore_subscription(int32 subscription)
{
}

static Datum
why(FunctionCallInfo call)
{
	refuse();
	return (Datum) 0;
}

static void
wait_for(NullableDatum name, Interval *timeout)
{
	if (name.isnull)
		return;
	/* An unknown name has its own error. */
	(void) rs_subscription_row_of(TextDatumGetCString(name.value));
	refuse();
}

static NullableDatum
resolve_name(NullableDatum name)
{
	return name;
}

static const char *
unambiguous_name(const char *name)
{
	return name;
}

static bool
is_target(Oid table)
{
	return false;
}

static void
check_queue(const RsSubscription *subscription)
{
}

static void
refuse_reentry(void)
{
}

static int
supervise(bool is_woken)
{
	return -1;
}

static void
reset_stats(struct RsDeriveStats *stats)
{
}

/* The missing methods need a subscription that "load" has accepted. */
static const RsDeriveMethods methods = {
	.load = load,
	.stop = ignore_subscription,
	.resume = ignore_subscription,
	.why = why,
	.wait_for = wait_for,
	.resolve_name = resolve_name,
	.unambiguous_name = unambiguous_name,
	.is_target = is_target,
	.check_queue = check_queue,
	.refuse_reentry = refuse_reentry,
	.supervise = supervise,
	.reset_stats = reset_stats,
};

void
rs_derive_init(void)
{
	rs_derive = &methods;
}
