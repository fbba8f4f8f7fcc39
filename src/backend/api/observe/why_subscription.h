/*-------------------------------------------------------------------------
 *
 * why_subscription.h
 *	  The causes of ruststream.why that lie in the task's subscription or in its workers.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_WHY_SUBSCRIPTION_H
#define RUSTSTREAM_WHY_SUBSCRIPTION_H

#include "backend/api/observe/why_answer.h"

/* Return the statement that runs the subscription's due tasks in a session. */
extern char *rs_why_drain_remedy(const RsWhy *why);

/* Answer with the error that loading the queue or the subscription has raised. */
extern bool rs_why_answer_problem(RsWhy *why, const char *subject);

/* Each of these fills in the answer and returns true if its cause applies. */
extern bool rs_why_is_copied(RsWhy *why);
extern bool rs_why_is_paused(RsWhy *why);
extern bool rs_why_is_broken(RsWhy *why);
extern bool rs_why_is_hidden(RsWhy *why);
extern bool rs_why_is_quarantined(RsWhy *why);
extern bool rs_why_has_no_workers(RsWhy *why);
extern bool rs_why_needs_drain(RsWhy *why);
extern bool rs_why_is_unserved(RsWhy *why);
extern bool rs_why_waits_for_slot(RsWhy *why);
extern bool rs_why_is_throttled(RsWhy *why);
extern bool rs_why_is_limited(RsWhy *why);
extern bool rs_why_has_busy_workers(RsWhy *why);
extern bool rs_why_is_ready(RsWhy *why);

#endif /* RUSTSTREAM_WHY_SUBSCRIPTION_H */
