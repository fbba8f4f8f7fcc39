/*-------------------------------------------------------------------------
 *
 * advice.c
 *	  Tell the user what makes a derived table slow, or may surprise.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive/derive.h"

void
rs_advise(RsDerived *derived)
{
}

void
rs_report_advice(const RsDerived *derived)
{
}

void
rs_report_exposure(const RsView *view, Oid target)
{
}
