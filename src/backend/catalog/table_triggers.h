/*-------------------------------------------------------------------------
 *
 * table_triggers.h
 *	  What the triggers of a queue's table mean for its deliveries.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TABLE_TRIGGERS_H
#define RUSTSTREAM_TABLE_TRIGGERS_H

#include "backend/backend.h"

#include "utils/relcache.h"

/* While this setting is on, an UPDATE may reopen finished rows.  See sql/shared/reopening.sql. */
#define RS_REOPEN_SETTING "ruststream_session.reopen"

/* Return true if an UPDATE or DELETE of the table may run a user's trigger or rule. */
extern bool rs_may_undo(Relation relation);

/* Return true if a user's trigger runs before the UPDATE of a row of this table. */
extern bool rs_has_before_update_trigger(Relation relation);

/*
 * Raise 55000 if the queue deletes finished rows, and a foreign key would then delete further rows
 * without the owner's consent.  The caller has locked the queue against writers of foreign keys.
 */
extern void rs_check_cascade(const RsQueue *queue);

#endif /* RUSTSTREAM_TABLE_TRIGGERS_H */
