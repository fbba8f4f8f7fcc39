/*
 * Complete the installation, after ../shared/privileges.sql has let every role execute all functions.
 */

REVOKE ALL ON FUNCTION ruststream.internal_changed(), ruststream.internal_forget_dropped(),
	ruststream.internal_follow_handlers(), ruststream.internal_follow_columns(),
	ruststream.internal_settle_schedule(), ruststream.internal_announce() FROM PUBLIC;

SELECT ruststream.internal_announce();
