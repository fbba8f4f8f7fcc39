/*
 * Return the query that chooses the tasks of an action, for "ruststream serve".  $2 has the "ids" and "only_dead" of
 * actions.c.  That query returns the "ids" of the subscription's own tasks among them, as the text of an array.
 */
SELECT CASE WHEN d.kind <> 'queue' THEN jsonb_build_object('error', 'this subscription has no queue')
	-- Partitions can repeat an id, and an action would then change all those rows.
	ELSE jsonb_build_object('group', d.group_name, 'is_distributed', d.is_distributed, 'query', format($$
		WITH own AS MATERIALIZED (SELECT %1$s::text FROM %2$s AS q WHERE %3$s AND CASE WHEN %4$s THEN %5$s END %6$s),
		repeated AS MATERIALIZED (SELECT %1$s::text FROM %2$s AS q WHERE %3$s GROUP BY %1$s HAVING count(*) > 1)
		SELECT jsonb_build_object('ids', ARRAY(TABLE own EXCEPT TABLE repeated)::text)$$,
		d.id, d.relation,
		format('%s = ANY (%L%s)', d.id, v.ids, CASE WHEN k.is_integer THEN '::bigint[]' END),
		format($$CASE WHEN %s THEN %s ELSE %s = 'dead' END$$,
			d.is_open, CASE WHEN w.only_dead THEN d.in_dead_group ELSE 'true' END, d.outcome),
		d.is_own,
		-- The task must stay dead until the action.  Another session's lock means that it is being redriven or read.
		CASE WHEN w.only_dead AND NOT d.is_distributed THEN 'FOR UPDATE SKIP LOCKED' END)) END
FROM described AS d,
	jsonb_to_record($2::jsonb) AS w (ids text[], only_dead boolean),
	LATERAL (SELECT d.id_output IN ('int2out', 'int4out', 'int8out')) AS k (is_integer),
	-- An id counts only as the column's type prints it.
	LATERAL (
		SELECT ARRAY(SELECT i FROM unnest(w.ids) AS i WHERE CASE
			WHEN k.is_integer THEN CASE WHEN i ~ '^(0|-?[1-9][0-9]{0,18})$'
				THEN i::numeric BETWEEN -9223372036854775808 AND 9223372036854775807 END
			WHEN d.id_output = 'uuid_out' THEN i ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$'
			ELSE true END)) AS v (ids)
