/*-------------------------------------------------------------------------
 *
 * priority_walk.c
 *	  Visit the priorities of a subscription's unfinished rows, from the most urgent one on.
 *
 * The first row of a priority in the claims' index has its earliest time.  One statement per
 * priority finds these rows, however many others there are.  But each task may have a priority of
 * its own.  So a statement reads ahead, the further the more priorities the previous one has found.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/priority_walk.h"

/* Reading ahead pays while a priority has at most this many rows. */
#define ROWS_PER_PRIORITY 8
#define MAX_PAGE 1024

/* One in this many statements tries to read ahead.  A walk over few priorities never does. */
#define TRIAL_INTERVAL 32
#define FIRST_TRIAL 4

/* The statements of RS_OP_PEEK, and their columns. */
enum
{
	FIRST_PRIORITY,
	NEXT_PRIORITIES
};

enum
{
	PEEKED_DUE,
	PEEKED_PRIORITY
};

static int
choose_page_size(const rs_priority_walk *walk)
{
	int size = 1;

	if (walk->priorities > 1)
		size = MIN(ROWS_PER_PRIORITY * walk->priorities, MAX_PAGE);
	if (walk->statements % TRIAL_INTERVAL == FIRST_TRIAL)
		size = MAX(size, 2 * ROWS_PER_PRIORITY);
	return size;
}

/* Replace the page by the first rows after the walk's priority. */
static bool
read_page(rs_binding *with, rs_priority_walk *walk)
{
	rs_arena previous = walk->arena; /* it may have the text of the priority */
	int which = walk->priority.kind == RS_NULL ? FIRST_PRIORITY : NEXT_PRIORITIES;
	bool done;

	with->value[RS_PARAM_PRIORITY] = walk->priority;
	with->value[RS_PARAM_LIMIT] = rs_integer(choose_page_size(walk));
	walk->arena = (rs_arena){0};
	walk->page = (rs_rows){.arena = &walk->arena};
	walk->next = walk->priorities = 0;
	walk->statements++;
	done = rs_run_one(with, RS_OP_PEEK, which, &walk->page);
	walk->priority = with->value[RS_PARAM_PRIORITY] = RS_VALUE_NULL;
	rs_arena_free(&previous);
	return done;
}

int64_t
rs_peeked_time(const rs_value *value)
{
	int64_t time;

	if (value->kind == RS_INTEGER)
		return value->integer;
	if (value->kind == RS_NULL || !rs_time_parse(value->text, value->length, &time))
		return 0;
	return time;
}

bool
rs_next_priority(rs_binding *with, rs_priority_walk *walk)
{
	const rs_rows *page = &walk->page;

	/* No priority is greater than NULL, so the walk would begin again. */
	walk->is_over = walk->statements > 0 && walk->priority.kind == RS_NULL;
	if (walk->is_over)
		return true;
	while (walk->next < page->count &&
		   rs_value_equal(&page->row[walk->next][PEEKED_PRIORITY], &walk->priority))
		walk->next++;
	if (walk->next == page->count && !read_page(with, walk))
		return false;
	walk->is_over = page->count == 0;
	if (walk->is_over)
		return true;
	walk->priority = page->row[walk->next][PEEKED_PRIORITY];
	walk->due = rs_peeked_time(&page->row[walk->next][PEEKED_DUE]);
	walk->next++;
	walk->priorities++;
	return true;
}

void
rs_walk_after(rs_priority_walk *walk, rs_value priority)
{
	walk->priority = priority;
	walk->next = walk->page.count;
	walk->priorities = 0;
}

void
rs_end_walk(rs_priority_walk *walk)
{
	rs_arena_free(&walk->arena);
}
