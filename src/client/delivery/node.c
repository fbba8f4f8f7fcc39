/*-------------------------------------------------------------------------
 *
 * node.c
 *	  Keep the workers of a queue on one node of a Galera cluster, if they depend on locks.
 *
 * The nodes share their commits, but not their locks.  So such a worker claims only after it has
 * been "admitted": its row of ruststream_worker then names its queue and its node.  The admission
 * is refused while the row of a live worker names the same queue and another node.
 *
 * Each admission also changes the queue's row.  So if two nodes admit workers simultaneously, the
 * cluster aborts one transaction, whose next try sees the other worker.
 *
 * An admission lasts as long as the worker's heartbeat.  A worker checks it once per second, and
 * after each new connection.  It asks again long before other workers count it as gone.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* A worker trusts its admission only if its last heartbeat is younger than this. */
#define TRUSTED_SILENCE (RS_SILENCE / 2)

/* The workers of a process start together, so their admissions can conflict several times. */
#define ADMISSION_TRIES 10

/* The rows that name a queue and another node than ours, except for our own. */
#define ON_OTHER_NODE " WHERE node_queue = ? AND node <> ? AND id <> ?"

/*
 * Return what only locks protect in the worker's queue, or NULL.  Two claims of one row need no
 * lock, because only one of them commits.  But with row locks, a program has run by then.
 */
static const char *
feature_with_locks(const ruststream_worker *worker)
{
	const rs_plan *plan = &worker->plan;

	if (plan->form == RS_FORM_ADVISORY_LOCK)
		return "advisory locks";
	if (rs_table_ordering(&plan->table) == RS_ORDERING_FIFO_GROUP)
		return "FIFO groups";
	if (rs_table_ordering(&plan->table) == RS_ORDERING_PARTITION_KEY)
		return "partition keys";
	if (plan->form == RS_FORM_ROW_LOCK && worker->program != NULL)
		return "row locks for programs";
	return NULL;
}

/* Return true if the worker was admitted on a node, and may now be connected to another one. */
bool
rs_has_left_node(const ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;

	if (worker->node[0] == '\0')
		return false;
	if (session == NULL || (!session->knows_node && !session->driver->find_node(worker->handle)))
		return true;
	return strcmp(session->node, worker->node) != 0;
}

/* Give up the worker's admission.  Return false on error, after which a later call tries again. */
bool
rs_leave_node(ruststream_worker *worker)
{
	if (worker->node[0] == '\0')
		return true;
	worker->next_node_check = 0;
	if (!rs_query(worker->handle->session, NULL,
				  "UPDATE ruststream_worker SET node_queue = NULL, node = NULL WHERE id = ?",
				  RS_VALUES(rs_text(worker->id))))
		return false;
	worker->node[0] = '\0';
	return true;
}

/* Set *is_admitted if the worker's row has a recent heartbeat, its queue and its session's node. */
static bool
check_admission(ruststream_worker *worker, bool *is_admitted)
{
	static const char query[] = "SELECT 1 FROM ruststream_worker"
								" WHERE id = ? AND node_queue = ? AND node = ? AND seen_at >= ?";
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);

	if (!rs_bind_until(&with, -TRUSTED_SILENCE) ||
		!rs_query(with.session, NULL, query,
				  RS_VALUES(rs_text(worker->id), rs_text(worker->plan.subscription.queue),
							rs_text(with.session->node), with.value[RS_PARAM_UNTIL])))
		return false;
	*is_admitted = with.session->found > 0;
	return true;
}

/* Fail if a worker of the queue uses another node, and has reported since the bound time. */
static bool
check_other_nodes(ruststream_worker *worker, const rs_binding *with)
{
	static const char query[] =
		"SELECT node FROM ruststream_worker" ON_OTHER_NODE " AND seen_at >= ? LIMIT 1";
	rs_session *session = with->session;
	const char *queue = worker->plan.subscription.queue;
	rs_arena arena = {0};
	rs_rows other = {.arena = &arena};
	bool done = rs_query(session, &other, query,
						 RS_VALUES(rs_text(queue), rs_text(session->node), rs_text(worker->id),
								   with->value[RS_PARAM_UNTIL]));

	if (done && other.count > 0)
		done = rs_refuse(session,
						 "Connect all workers of the queue to one node, because nodes do not share "
						 "their locks. If the other workers have crashed, wait for 30 seconds.",
						 "queue \"%s\" has %s, and a worker on another Galera node: %s", queue,
						 feature_with_locks(worker), other.row[0][0].text);
	rs_arena_free(&arena);
	return done;
}

/*
 * Admit the worker in the open transaction, or fail.
 *
 * First end the admissions of silent workers, so that a late heartbeat cannot bring them back.  A
 * heartbeat that this node has not applied yet conflicts with that write.
 */
static bool
admit(rs_session *session, void *arg)
{
	static const char count[] =
		"UPDATE ruststream_queue SET admissions = admissions + 1 WHERE name = ?";
	static const char evict[] =
		"UPDATE ruststream_worker SET node_queue = NULL, node = NULL" ON_OTHER_NODE
		" AND seen_at < ?";
	static const char enter[] =
		"UPDATE ruststream_worker SET node_queue = ?, node = ? WHERE id = ?";
	ruststream_worker *worker = arg;
	rs_binding with = rs_binding_of(session, &worker->plan);
	rs_value queue = rs_text(worker->plan.subscription.queue);
	rs_value node = rs_text(session->node);
	rs_value id = rs_text(worker->id);

	if (!rs_query(session, NULL, count, &queue, 1) || !rs_bind_until(&with, -RS_SILENCE))
		return false;
	if (!rs_query(session, NULL, evict, RS_VALUES(queue, node, id, with.value[RS_PARAM_UNTIL])))
		return false;
	return check_other_nodes(worker, &with) && rs_write_state(session, worker) &&
		   rs_query(session, NULL, enter, RS_VALUES(queue, node, id));
}

/* Ask for an admission.  Read first, so that a refused worker causes no conflicts as it waits. */
static bool
request_admission(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;
	rs_binding with = rs_binding_of(session, &worker->plan);

	if (!rs_bind_until(&with, -RS_SILENCE) || !check_other_nodes(worker, &with))
		return false;
	/* The row may name the node even if the commit reports an error. */
	memcpy(worker->node, session->node, sizeof(worker->node));
	worker->is_registered = true;
	return rs_transact(session, ADMISSION_TRIES, admit, worker);
}

/* Return true if the worker may claim through its session.  Otherwise set the handle's error. */
bool
rs_require_node(ruststream_worker *worker)
{
	ruststream *handle = worker->handle;
	rs_session *session = handle->session;
	int64_t now = rs_monotonic();
	bool is_admitted = false;

	if (session->driver->find_node == NULL || feature_with_locks(worker) == NULL)
		return rs_leave_node(worker);
	if (now < worker->next_node_check && !rs_has_left_node(worker))
		return true;
	/* A proxy can move a session to another node, so read the node again each time. */
	if ((!session->knows_node || session->node[0] != '\0') && !session->driver->find_node(handle))
		return false;
	/* After a failover, the workers must not wait for each other's admissions on the old node. */
	if (rs_has_left_node(worker) && !rs_leave_node(worker))
		return false;
	if (session->node[0] == '\0')
		return true;
	if (worker->node[0] != '\0' && !check_admission(worker, &is_admitted))
		return false;
	worker->awaits_node = !is_admitted && !(rs_leave_node(worker) && request_admission(worker));
	if (worker->awaits_node)
		return false;
	worker->next_node_check = now + RS_RELOAD_INTERVAL;
	return true;
}
