/*-------------------------------------------------------------------------
 *
 * error.c
 *	  Errors and notices.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <stdarg.h>

bool
rs_error_set(rs_error *error, ruststream_code code, const char *state, const char *hint,
			 const char *format, ...)
{
	rs_error made = {.code = code, .kind = RS_FAILED};
	va_list arguments;

	if (state != NULL)
		(void) snprintf(made.state, sizeof(made.state), "%s", state);
	if (hint != NULL)
		(void) snprintf(made.hint, sizeof(made.hint), "%s", hint);
	va_start(arguments, format);
	(void) vsnprintf(made.message, sizeof(made.message), format, arguments);
	va_end(arguments);
	/* These texts are stored.  They may have been truncated, or come from a program. */
	rs_make_utf8(made.message);
	rs_make_utf8(made.hint);
	*error = made;
	return false;
}

rs_error_line
rs_format_error(const rs_error *error)
{
	rs_error_line line;

	if (error->hint[0] == '\0')
		(void) snprintf(line.text, sizeof(line.text), "%s", error->message);
	else
		(void) snprintf(line.text, sizeof(line.text), "%s. %s", error->message, error->hint);
	return line;
}

/* Return true if an answer makes its attempt a failure, which is counted, recorded and logged. */
bool
rs_answer_is_failure(const rs_answer *answer, bool is_last_attempt)
{
	if (answer->failed)
		return true;
	/* A handler that gives no reason for a delay may only be polling. */
	if (answer->outcome == RS_OUTCOME_RETRY_AFTER)
		return answer->reason[0] != '\0' || is_last_attempt;
	return answer->outcome == RS_OUTCOME_RETRY || answer->outcome == RS_OUTCOME_DEAD_LETTER;
}

/* Turn an answer into a failure that makes its task dead.  Keep its detail and its duration. */
void
rs_give_up(rs_answer *answer, const char *reason)
{
	*answer = (rs_answer){.failed = true,
						  .is_given_up = true,
						  .outcome = RS_OUTCOME_DEAD_LETTER,
						  .detail = answer->detail,
						  .duration = answer->duration};
	(void) snprintf(answer->reason, sizeof(answer->reason), "%s", reason);
}

/* Describe an answer that is a failure.  The SQLSTATE is 00000, because no statement has failed. */
rs_error
rs_answer_as_error(const rs_answer *answer)
{
	rs_error error;

	if (answer->failed || answer->reason[0] != '\0')
		rs_error_set(&error, RUSTSTREAM_DATABASE, "00000", NULL, "%s", answer->reason);
	else
		rs_error_set(&error, RUSTSTREAM_DATABASE, "00000", NULL, "the handler returned %s",
					 rs_outcome_word(answer->outcome));
	return error;
}

void
rs_notice(const rs_listener *listener, const char *format, ...)
{
	va_list arguments;
	char text[2560];

	if (listener->callback == NULL)
		return;
	va_start(arguments, format);
	(void) vsnprintf(text, sizeof(text), format, arguments);
	va_end(arguments);
	listener->callback(listener->arg, text);
}
