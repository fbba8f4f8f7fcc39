/*-------------------------------------------------------------------------
 *
 * redact.h
 *	  Remove quoted rows from the text of an error.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_REDACT_H
#define RUSTSTREAM_CORE_REDACT_H

/* Replace each part of a message or a traceback that can quote a row by dots, in place. */
extern void rs_redact(char *text);

#endif /* RUSTSTREAM_CORE_REDACT_H */
