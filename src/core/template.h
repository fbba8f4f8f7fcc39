/*-------------------------------------------------------------------------
 *
 * template.h
 *	  The template syntax of the SQL catalogues.
 *
 *	{id}, {group}, ..	the column with this role, in the dialect's quotes, unqualified
 *	{table}				the queue in FROM, UPDATE and DELETE, with ONLY if the
 *						description requires it
 *	{into}				the queue in INSERT and CREATE INDEX
 *	{bare}				the queue without its schema
 *	{key}				the advisory key of the row with the alias ruststream_row
 *	{partition}			MySQL: the text that names the lock of the row's partition key,
 *						or of the row if it has no key
 *	{may_start_bundle}		SQLite, MySQL: false while the row's key waits for a first retry
 *	{follows_holder}	SQLite, MySQL: true if another row holds the row's key (holder_client.h)
 *	{due}, {due alias}	SQLite, MySQL: the value by which retry_after is compared and sorted
 *	{due:now}			a time parameter, for a comparison with {due}
 *	{lease}, {lease:now}	SQLite, MySQL: the same for locked_until
 *	{locked_until:now}	a time parameter, in the form of the column with this role
 *	{to_utc}			MySQL: converts the preceding value of retry_after to UTC
 *	{published_in_utc}	MySQL: the published_at of ruststream_row, in UTC
 *	{index}				MySQL: FORCE INDEX, if the description names the claims' index
 *	{id_index}			MySQL: the same for the unique index of the id
 *	{by_attempt}		MySQL: the same for the index of retries
 *	{last_counted}		the largest attempt to which its column can add 1
 *	{other_workers}		workers_per_key minus 1
 *	{a|b}				the separator of a list with optional items: a before the first
 *						item, b before the others
 *	{}					nothing; the next {a|b} starts a new list
 *	{claim_index}		the name of the index that claims need
 *	{ordering_group_index}
 *						the name of the index that finds the rows of a partition key
 *	{lease_index}		the name of the index that finds leased rows
 *	{outcome_index}		the name of the index that finds ended rows
 *	{retry_index}		the name of the index that finds the failed row of a partition key
 *	{head_index}		the name of the index that finds the first row of a partition key
 *	{unique_index}		the name of the index for the unique keys of a new queue
 *	:id, :group, ..		a parameter: $1, $2, .. or ?1, ?2, .. by first use, or ?
 *	[role:text]			text, if the table has the role
 *	[!role:text]		text, if the table does not have the role
 *	[row_lock:text]		text, if the table has this claim form
 *	[json:text]			text, if the headers are json
 *	[delay_index:text]	text, if the table has the delay index
 *	[coalescing:text]		text, if the table coalesces
 *	[keeps_ended:text]	text, if a row stays in the table after an ack
 *	[keeps_place:text]	text, if a failed row holds its partition key
 *	[schedule:text]		text, if the rows are schedules
 *	[overlap:text]		text, if workers_per_key is above 1
 *	[unique_per_group:text], [unique_per_key:text]
 *						text, if the table has the flag of this name
 *	[fifo:text]			text, if the table is fifo
 *	[mysql:text]		text, if the dialect is MySQL's
 *
 * Conditional texts can be nested.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TEMPLATE_H
#define RUSTSTREAM_TEMPLATE_H

#include "core.h"

/* SQLite: the {due} of a value that is no time.  It is later than all times. */
#define RS_UNREADABLE_TIME "9e9"

/*
 * Write a template, which is given as pieces that end with NULL, into buffer.  The text is
 * terminated if size > 0.
 */
extern rs_statement rs_template_render(rs_dialect dialect, const rs_table *table,
									   const char *const *pieces, char *buffer, size_t size);

#endif /* RUSTSTREAM_TEMPLATE_H */
