/*-------------------------------------------------------------------------
 *
 * identity.c
 *	  Become another role in the middle of the caller's transaction.
 *
 * Triggers, policies, defaults and the functions of indexes run as the current
 * user.  So we write our own tables as their owner, and a user's table as the role
 * that rs_role_for_table chooses.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "access/xact.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "utils/guc.h"

const RsDelivery *rs_delivery_in_handler;
const RsSubscription *rs_subscription_in_handler;

void
rs_become(Oid role, RsIdentity *before)
{
	GetUserIdAndSecContext(&before->user, &before->sec_context);
	if (role != before->user)
		SetUserIdAndSecContext(role, before->sec_context | SECURITY_LOCAL_USERID_CHANGE |
										 SECURITY_RESTRICTED_OPERATION);
	before->nest_level = NewGUCNestLevel();
	/* Any role can have plans sent to its client, and they contain the values of parameters. */
	if (Debug_print_plan && role != before->user)
		(void) set_config_option("debug_print_plan", "off", PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
}

void
rs_ignore_search_path(void)
{
	(void) set_config_option("search_path", "pg_catalog, pg_temp", PGC_USERSET, PGC_S_SESSION,
							 GUC_ACTION_SAVE, true, 0, false);
}

void
rs_become_again(const RsIdentity *before)
{
	AtEOXact_GUC(false, before->nest_level);
	SetUserIdAndSecContext(before->user, before->sec_context);
}

void
rs_raise_commit_level(int level)
{
	static const char *const names[] = {
		[SYNCHRONOUS_COMMIT_LOCAL_FLUSH] = "local",
		[SYNCHRONOUS_COMMIT_REMOTE_WRITE] = "remote_write",
		[SYNCHRONOUS_COMMIT_REMOTE_FLUSH] = "on",
		[SYNCHRONOUS_COMMIT_REMOTE_APPLY] = "remote_apply",
	};

	Assert(level < (int) lengthof(names));
	if (level > synchronous_commit)
		(void) set_config_option("synchronous_commit", names[level], PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_LOCAL, true, 0, false);
}

void
rs_undo_user_settings(int nest_level)
{
	int commit_level = synchronous_commit;

	AtEOXact_GUC(false, nest_level);
	rs_raise_commit_level(commit_level);
}

void
rs_execute_as_caller(const char *sql)
{
	int rc;

	SPI_connect();
	rc = SPI_execute(sql, false, 0);
	if (rc < 0)
		elog(ERROR, "could not execute \"%s\": %s", sql, SPI_result_code_string(rc));
	SPI_finish();
}
