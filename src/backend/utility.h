/*-------------------------------------------------------------------------
 *
 * utility.h
 *	  Let other files act before and after utility commands.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_UTILITY_H
#define RUSTSTREAM_UTILITY_H

#include "backend/export.h"

#include "tcop/utility.h"

/* A call of ProcessUtility on its way through the wrappers. */
typedef struct RsUtilityCall RsUtilityCall;

/*
 * A wrapper calls rs_utility_continue once, unless it refuses or skips the command.  It must read
 * "command" before that, because a command that commits may free its own tree.
 */
typedef void (*RsUtilityWrapper)(Node *command, ProcessUtilityContext context, RsUtilityCall *call);

/* Add a wrapper inside all earlier ones, unless this process has it already. */
extern RS_EXPORT void rs_utility_wrap(RsUtilityWrapper wrapper);

/* Return a copy of the command that the wrapper may change.  The copy runs instead. */
extern Node *rs_utility_edit(RsUtilityCall *call);

/* Run the remaining wrappers, and the command. */
extern RS_EXPORT void rs_utility_continue(RsUtilityCall *call);

#endif /* RUSTSTREAM_UTILITY_H */
