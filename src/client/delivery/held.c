/*-------------------------------------------------------------------------
 *
 * held.c
 *	  The leased rows that the workers of this process have not yet settled or given up.
 *
 * A lease can expire while its handler runs, for example because a migration blocks the renewal.
 * The table then offers the row again, but this process knows better.  So each claim looks up its
 * rows here, and rolls back if one is held.  It adds its own rows before it commits.
 *
 * The lookup follows the search, because the search itself can wait for longer than a lease.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#define BUCKETS 4096

struct rs_hold
{
	rs_hold *next; /* in the same bucket */
	char name[];   /* see name_of */
};

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static rs_hold *buckets[BUCKETS];

/*
 * Return the name of a row within this process, or NULL if memory is exhausted.  All rows of a FIFO
 * group have the same name, so one held row holds back the whole group.
 */
static const char *
name_of(ruststream_worker *worker, const rs_value *id)
{
	const rs_plan *plan = &worker->plan;
	const rs_url *url = &worker->handle->url;
	const char *part = plan->table.fifo ? plan->group : rs_text_of_id(&worker->arena, id);

	return rs_print(&worker->arena, "%s\n%d\n%s\n%s\n%s", url->display, url->port,
					rs_url_parameter(url, "socket", ""), plan->table.name,
					part != NULL ? part : "");
}

static rs_hold **
bucket_of(const char *name)
{
	uint32_t hash = 0;

	for (const char *at = name; *at != '\0'; at++)
		hash = 31 * hash + (unsigned char) *at;
	return &buckets[hash % BUCKETS];
}

/*
 * Return true if this process holds the row with this id, or a row of its FIFO group.  If memory
 * is exhausted, return false.  The claim then fails when it checks the worker's arena.
 */
bool
rs_is_held(ruststream_worker *worker, const rs_value *id)
{
	const char *name = worker->plan.form == RS_FORM_LEASE ? name_of(worker, id) : NULL;
	bool is_held = false;

	if (name == NULL)
		return false;
	pthread_mutex_lock(&mutex);
	for (const rs_hold *hold = *bucket_of(name); hold != NULL && !is_held; hold = hold->next)
		is_held = strcmp(hold->name, name) == 0;
	pthread_mutex_unlock(&mutex);
	return is_held;
}

/* Return true if rs_is_held is true for one of these rows, whose first column is the id. */
bool
rs_is_any_held(ruststream_worker *worker, const rs_rows *rows)
{
	for (int i = 0; i < rows->count; i++)
	{
		if (rs_is_held(worker, &rows->row[i][0]))
			return true;
	}
	return false;
}

/* Make the running claim roll back, and search again without this row and its ordering group. */
void
rs_hold_back(ruststream_worker *worker, const rs_value *id)
{
	rs_skip_list *skipped = &worker->skipped;

	if (skipped->held_back_count < RS_MAX_HELD_BACK)
		skipped->held_back[skipped->held_back_count++] = *id;
}

/* Hold a row until rs_release_hold.  Return false, and set the error, if memory is exhausted. */
bool
rs_hold_row(rs_row *row)
{
	const char *name = name_of(row->worker, &row->id);
	rs_hold **bucket;

	assert(row->hold == NULL);
	if (!rs_check_memory(row->worker->handle->session, &row->worker->arena))
		return false;
	row->hold = malloc(sizeof(rs_hold) + strlen(name) + 1);
	if (row->hold == NULL)
		return rs_out_of_memory(&row->worker->handle->error);
	strcpy(row->hold->name, name);
	bucket = bucket_of(name);
	pthread_mutex_lock(&mutex);
	row->hold->next = *bucket;
	*bucket = row->hold;
	pthread_mutex_unlock(&mutex);
	return true;
}

/* Let this process claim the row again.  Do nothing if the row is not held. */
void
rs_release_hold(rs_row *row)
{
	rs_hold **link;

	if (row->hold == NULL)
		return;
	link = bucket_of(row->hold->name);
	pthread_mutex_lock(&mutex);
	while (*link != row->hold)
		link = &(*link)->next;
	*link = row->hold->next;
	pthread_mutex_unlock(&mutex);
	free(row->hold);
	row->hold = NULL;
}
