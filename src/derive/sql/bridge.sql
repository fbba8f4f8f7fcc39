/*
 * The views that only extension/bridge.sql reads.  It also reads retry_state, orphan, change_definition and
 * target_name, and repeats the columns of each.
 */

CREATE OR REPLACE VIEW ruststream_internal.used_table WITH (security_barrier) AS
SELECT s.subscription_id, s.relation FROM ruststream_internal.source AS s
UNION ALL
SELECT d.subscription_id, d.target FROM ruststream_internal.derived AS d;

CREATE OR REPLACE VIEW ruststream_internal.last_id WITH (security_barrier) AS
SELECT greatest(
	(SELECT max(s.id) FROM ruststream_internal.source AS s),
	(SELECT max(p.id) FROM ruststream_internal.pending AS p)) AS id;
