/*
 * What the catalogs say about the row-level security of a queue.  Monitoring uses this instead of running the policies,
 * because a policy is the owner's code, and its result can depend on the session.
 */

/*
 * Return the policies that apply when a role reads a queue.  The caller must have locked the queue.
 *
 * is_alone: the condition uses only built-in objects and the queue's own columns.
 * is_true: the condition is the constant true.
 * is_open: the role passes the condition with every row.  We recognize true, and the condition of policy_remedy.
 *
 * We print only conditions that are alone, because printing a subquery would wait for the locks of its tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.read_policies(queue regclass, reader name)
RETURNS TABLE (is_permissive boolean, is_alone boolean, is_true boolean, is_open boolean)
LANGUAGE sql STABLE ROWS 2
SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off
AS $$
SELECT p.polpermissive, a.is_alone, c.condition = 'true',
	c.condition IN ('true', format('(CURRENT_USER = %L::name)', reader))
FROM pg_policy AS p,
	LATERAL (SELECT NOT EXISTS (
		SELECT FROM pg_depend AS d
		WHERE (d.classid, d.objid) = (p.tableoid, p.oid)
			AND (d.refclassid, d.refobjid) <> ('pg_class'::regclass, queue))) AS a (is_alone),
	LATERAL (SELECT CASE WHEN a.is_alone THEN pg_get_expr(p.polqual, queue) ELSE '' END) AS c (condition)
WHERE p.polrelid = queue AND p.polcmd IN ('*', 'r') AND p.polqual IS NOT NULL AND EXISTS (
	SELECT FROM unnest(p.polroles) AS r WHERE CASE r WHEN 0 THEN true ELSE pg_has_role(reader, r, 'USAGE') END);
$$;

/*
 * Return the reason and the remedy if row-level security may hide tasks from the current role, or else NULL.  The
 * caller must have locked the queue.
 *
 * The policies for writing do not matter.  If they keep a worker from a task, the count shows that the task is overdue.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.hidden_tasks(queue regclass)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NOT row_security_active(queue) THEN
		RETURN NULL;
	END IF;
	RETURN (
		SELECT format('row-level security may hide tasks from role %I: if that role may read all tasks, '
			'give it a policy with USING (true) on %s, and no restrictive policy', current_user, queue)
		FROM ruststream_internal.read_policies(queue, current_user) AS p
		HAVING (bool_or(p.is_permissive AND p.is_open) AND bool_and(p.is_permissive OR p.is_open)) IS NOT TRUE);
END $$;
