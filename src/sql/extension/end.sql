/*
 * Complete the installation, after ../shared/privileges.sql has let every role execute all functions.
 */

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE OR REPLACE FUNCTION ruststream.internal_announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';

REVOKE ALL ON FUNCTION ruststream.internal_changed(), ruststream.internal_forget_dropped(),
	ruststream.internal_follow_handlers(), ruststream.internal_follow_columns(),
	ruststream.internal_settle_schedule(), ruststream.internal_announce() FROM PUBLIC;

SELECT ruststream.internal_announce();
