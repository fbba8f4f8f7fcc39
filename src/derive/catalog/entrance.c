/*-------------------------------------------------------------------------
 *
 * entrance.c
 *	  Become the owner of a view or a key query, and keep track of whose code is running.
 *
 * entrance.h has the rules.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "derive/catalog/entrance.h"

#include "access/xact.h"
#include "commands/trigger.h"
#include "miscadmin.h"
#include "utils/memutils.h"

/* A call of rs_enter_as_owner or rs_begin_code that has not ended.  None outlasts a transaction. */
typedef struct Frame
{
	RsEntrance entrance;
	RsIdentity before;     /* only rs_enter_as_owner sets its nest level */
	int transaction_level; /* the abort of this (sub)transaction ends the frame */
	struct Frame *outer;
} Frame;

static Frame *innermost;

/* ------------------------------------------------------------------- frames */

static void
push_frame(RsEntrance entrance)
{
	Frame *frame = MemoryContextAlloc(TopTransactionContext, sizeof(Frame));

	*frame = (Frame){.entrance = entrance,
					 .transaction_level = GetCurrentTransactionNestLevel(),
					 .outer = innermost};
	GetUserIdAndSecContext(&frame->before.user, &frame->before.sec_context);
	innermost = frame;
}

static void
pop_frame(void)
{
	Frame *frame = innermost;

	innermost = frame->outer;
	pfree(frame);
}

/* In both kinds of abort, the server itself restores the user and the settings. */
static void
end_transaction(XactEvent event, void *arg)
{
	Assert(event != XACT_EVENT_COMMIT || innermost == NULL);
	if (event == XACT_EVENT_ABORT || event == XACT_EVENT_PARALLEL_ABORT)
		innermost = NULL;
}

static void
end_subtransaction(SubXactEvent event, SubTransactionId id, SubTransactionId parent, void *arg)
{
	if (event != SUBXACT_EVENT_ABORT_SUB)
		return;
	while (innermost != NULL && innermost->transaction_level >= GetCurrentTransactionNestLevel())
		pop_frame();
}

void
rs_entrance_init(void)
{
	RegisterXactCallback(end_transaction, NULL);
	RegisterSubXactCallback(end_subtransaction, NULL);
}

/* ----------------------------------------------------------------- entering */

/* Switch the restriction of a restricted entrance on or off. */
static void
set_restriction(bool is_on)
{
	Oid user;
	int context;

	Assert(innermost->entrance.is_restricted);
	GetUserIdAndSecContext(&user, &context);
	if (is_on)
		context |= SECURITY_RESTRICTED_OPERATION;
	else
		context &= ~SECURITY_RESTRICTED_OPERATION;
	SetUserIdAndSecContext(user, context);
}

void
rs_refuse_reentry(void)
{
	if (innermost == NULL)
		return;
	if (innermost->entrance.code == RS_CODE_VIEW || innermost->entrance.code == RS_CODE_FIRED)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("a function of a view or a key query cannot use or change subscriptions"),
				errdetail("ruststream is planning or running that query."),
				errhint("Move the call out of the function."));
}

void
rs_enter_as_owner(Oid owner)
{
	/* A handler that enters again needs the restriction that rs_begin_writes has lifted. */
	bool is_restricted =
		rs_must_confine(owner) || (innermost != NULL && innermost->entrance.is_restricted);

	Assert(OidIsValid(owner));
	rs_refuse_reentry();
	push_frame((RsEntrance){.code = RS_CODE_VIEW, .is_restricted = is_restricted});
	rs_become_confined(owner, &innermost->before);
	if (is_restricted)
		set_restriction(/* is_on */ true);
}

void
rs_leave_owner(void)
{
	Assert(innermost->entrance.code == RS_CODE_VIEW);
	rs_become_again(&innermost->before);
	pop_frame();
}

const RsEntrance *
rs_entrance(void)
{
	return innermost != NULL ? &innermost->entrance : NULL;
}

void
rs_require_entrance(void)
{
	if (innermost == NULL || innermost->entrance.code == RS_CODE_OURS)
		elog(ERROR, "a query of a subscription was reached without becoming its owner");
}

void
rs_protect_view(Oid view, Oid target)
{
	Assert(innermost->entrance.code == RS_CODE_VIEW);
	/* DDL is checked only against the innermost view, so there must be no other. */
	if (innermost->outer != NULL && OidIsValid(innermost->outer->entrance.view))
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("a trigger of a derived table cannot derive or verify a view during a run"),
				errhint("Move the call into a function of ruststream.on_change."));
	innermost->entrance.view = view;
	innermost->entrance.target = target;
}

/* ------------------------------------------------------------ kinds of code */

void
rs_begin_code(RsCode code)
{
	if (innermost == NULL)
		return;
	push_frame(innermost->entrance);
	innermost->entrance.code = code;
	if (innermost->entrance.is_restricted)
		set_restriction(/* is_on */ true);
}

void
rs_end_code(void)
{
	if (innermost == NULL)
		return;
	/* Without the restriction, the code may have run SET ROLE, which its nest level undoes. */
	if (innermost->entrance.is_restricted)
		SetUserIdAndSecContext(innermost->before.user, innermost->before.sec_context);
	pop_frame();
}

/* -------------------------------------------------------- deferred triggers */

/*
 * Only SET CONSTRAINTS can fire deferred triggers inside a statement, and nothing restores the
 * former modes.  Afterwards defer all constraints, so that none fails before it would have.
 */
static void
fire_and_defer_again(void)
{
	AfterTriggerSetState(&(ConstraintsSetStmt){.type = T_ConstraintsSetStmt, .deferred = false});
	AfterTriggerSetState(&(ConstraintsSetStmt){.type = T_ConstraintsSetStmt, .deferred = true});
}

void
rs_prepare_for_writes(Oid owner)
{
	if (rs_must_confine(owner))
		fire_and_defer_again();
}

/*
 * A restricted operation cannot defer a trigger, because that would run as the caller at COMMIT.
 * rs_end_writes prevents this in another way, so lift the restriction until then.  That permits
 * nothing else: SECURITY_LOCAL_USERID_CHANGE still forbids a change of role, and all other
 * restrictions concern commands, for which define/ddl_guard.c calls rs_begin_code.
 */
void
rs_begin_writes(void)
{
	rs_require_entrance();
	rs_begin_code(RS_CODE_HANDLER);
	if (innermost->entrance.is_restricted)
		set_restriction(/* is_on */ false);
}

void
rs_end_writes(void)
{
	Assert(innermost->entrance.code == RS_CODE_HANDLER);
	if (innermost->entrance.is_restricted)
	{
		/* Restrict first, so that these triggers cannot defer further ones. */
		set_restriction(/* is_on */ true);
		fire_and_defer_again();
	}
	rs_end_code();
}
