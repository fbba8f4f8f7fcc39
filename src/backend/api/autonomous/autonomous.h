/*-------------------------------------------------------------------------
 *
 * autonomous.h
 *	  The directory api/autonomous/: ruststream.autonomous, whose statements commit separately.
 *
 * The calling session (autonomous.c) starts a helper process (process/autonomous_session.c), which
 * executes the statements.  They share a segment of memory with two queues of messages
 * (autonomous_message.c).  The caller waits for the helper's virtual transaction id, so the
 * deadlock detector sees the wait.  The helper exits with its caller, so DROP DATABASE need not
 * stop it.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_AUTONOMOUS_H
#define RUSTSTREAM_AUTONOMOUS_H

#include "postgres.h"

#include "lib/stringinfo.h"
#include "storage/lock.h"
#include "storage/shm_mq.h"
#include "storage/spin.h"

#define RS_AUTONOMOUS_QUEUE_BYTES 65536

/* An autonomous session can itself call ruststream.autonomous.  This is the maximum depth. */
#define RS_AUTONOMOUS_DEPTH 3

/*
 * The head of the segment.  The segment exists as long as the caller or the helper
 * is attached to it.  The caller numbers its calls from 1.
 *
 * The helper sets pid before it connects, and clears it under the mutex before it
 * exits.  So a process that holds the mutex and finds a pid here can signal it
 * without reaching another process.
 */
typedef struct RsAutonomous
{
	/* Constant. */
	Oid database;
	Oid user;
	pid_t caller;
	int depth; /* 1: the caller is not a helper itself */

	/* Set before the helper is registered: its index in RsShared.autonomous, and its cookie. */
	int entry;
	uint64 cookie; /* 0: it has no entry */

	/* Guarded by the mutex. */
	slock_t mutex;
	pid_t pid;
	bool connected;        /* the helper has connected to the database */
	bool leaving;          /* the helper accepts no more calls */
	uint64 announced;      /* the call that the caller is about to send */
	uint64 cancelled;      /* this call and all earlier ones are cancelled */
	uint64 begun;          /* the call that the helper has begun */
	uint64 transaction_of; /* the call to which the following transaction belongs */
	VirtualTransactionId transaction;
} RsAutonomous;

#define RS_AUTONOMOUS_REQUESTS(shared) ((char *) (shared) + MAXALIGN(sizeof(RsAutonomous)))
#define RS_AUTONOMOUS_ANSWERS(shared) (RS_AUTONOMOUS_REQUESTS(shared) + RS_AUTONOMOUS_QUEUE_BYTES)
#define RS_AUTONOMOUS_BYTES (MAXALIGN(sizeof(RsAutonomous)) + 2 * RS_AUTONOMOUS_QUEUE_BYTES)

/* ---------------------------------------------------- autonomous_message.c */

/*
 * A request:	number of the call, a text for each of rs_autonomous_settings, the
 *				SQL, number of arguments, type and text of each argument
 * An answer:	number of the call, RsAnswerKind, number of rows or fields of an error
 */
typedef enum RsAnswerKind
{
	RS_ANSWER_ROWS,
	RS_ANSWER_ERROR
} RsAnswerKind;

/* The part of a message that has not been read yet. */
typedef struct RsReader
{
	const char *data;
	Size left;
} RsReader;

extern void rs_put_number(StringInfo message, uint64 number);
extern void rs_put_text(StringInfo message, const char *text); /* or NULL */
extern uint64 rs_get_number(RsReader *reader);
extern const char *rs_get_text(RsReader *reader); /* within the message */

extern void rs_put_error(StringInfo message, const ErrorData *error);
extern ErrorData *rs_get_error(RsReader *reader); /* its texts are within the message */

/* The depth at which this session is nested; 0: it is not a helper. */
extern int rs_autonomous_depth;

/* The names of the caller's settings that also apply to the call.  NULL ends the list. */
extern const char *const rs_autonomous_settings[];

/*
 * Until rs_end_transmission, write and read values as text that has the same
 * meaning in both sessions.
 */
extern int rs_begin_transmission(void);
extern void rs_end_transmission(int nest_level);

#endif /* RUSTSTREAM_AUTONOMOUS_H */
