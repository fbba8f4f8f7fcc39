/*-------------------------------------------------------------------------
 *
 * limit.c
 *	  The sizes above which new input is refused.
 *
 * Twin: src/sql/shared/limits.sql
 * Twin: src/python/pg_ruststream/api/limits.py
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

/* One key fits into an entry of a PostgreSQL index, which has about 2,700 bytes. */
#define MAX_KEY 2500
#define KEY_HINT "Use a hash of the long value."
#define HANDLER_HINT "Move the code into a procedure, a trigger or a script."

/* Even in hexadecimal, such a payload fits into the jsonb in which a worker gets its row. */
const rs_limit rs_payload_limit = {"the payload", 100000000, "bytes",
								   "Store large values elsewhere, and publish a reference."};

/* A program gets the headers in one environment variable, for which Linux allows twice as much. */
const rs_limit rs_headers_limit = {"the headers", 65536, "bytes",
								   "Put large values into the payload."};

const rs_limit rs_group_limit = {"the name of a group", MAX_KEY, "bytes", "Choose a shorter name."};
const rs_limit rs_partition_key_limit = {"the partition key", MAX_KEY, "bytes", KEY_HINT};
const rs_limit rs_unique_key_limit = {"the unique key", MAX_KEY, "bytes", KEY_HINT};

/* The columns of our tables on MySQL have these lengths. */
const rs_limit rs_lock_key_limit = {"lock_key", 700, "bytes",
									"Write a short template such as 'jobs-{id}'."};
const rs_limit rs_name_limit = {"the name of a subscription", 190, "characters",
								"Choose a shorter name."};
const rs_limit rs_mysql_handler_limit = {"the handler", 65535, "bytes", HANDLER_HINT};

/* PostgreSQL joins the columns and the texts between them in one call, of up to 100 arguments. */
const rs_limit rs_lock_key_columns_limit = {"lock_key", 32, "columns",
											"Name only the columns that identify the lock."};

const rs_limit rs_schedule_limit = {"the schedule", 16384, "bytes",
									"Use ranges and steps instead of long lists."};
const rs_limit rs_handler_limit = {"the handler", 1000000, "bytes", HANDLER_HINT};
const rs_limit rs_http_headers_limit = {"the list of HTTP headers", 16384, "bytes",
										"List only the names of headers and their variables."};
