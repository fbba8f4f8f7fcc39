/*-------------------------------------------------------------------------
 *
 * check_size.h
 *	  Refuse new input that exceeds a limit of core/limit.h, or that is not UTF-8.
 *
 * Call these before anything parses or stores the input.  A limit has the SQLSTATE 54000.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CHECK_SIZE_H
#define RUSTSTREAM_CHECK_SIZE_H

#include "client/driver/driver.h"

#define RS_INVALID_TEXT "22021"

/* SQLite would store any bytes as text, which other programs then cannot read.  NULL is allowed. */
extern bool rs_check_utf8(rs_session *session, const char *what, const char *text);
extern bool rs_check_task_size(rs_session *session, const ruststream_task *task);
extern bool rs_check_subscription_size(rs_session *session, const ruststream_subscription *given);
/* The template may be NULL or malformed. */
extern bool rs_check_lock_key_size(rs_session *session, const char *lock_key);

/* After a task's INSERT has failed, add the limit to the error if MySQL or MariaDB has omitted it.
 */
extern void rs_name_mysql_limit(rs_session *session, const ruststream_task *task);

#endif /* RUSTSTREAM_CHECK_SIZE_H */
