/*
 * The descriptions of the public objects.  The plain edition has them too, for plain/catalog/unsupported.sql.
 */

COMMENT ON FUNCTION ruststream.on_change
	IS 'after each change of a table, call a function with the keys that the change affects';
COMMENT ON FUNCTION ruststream.derive IS 'keep a materialized view fresh, or a table equal to a view';
COMMENT ON FUNCTION ruststream.explain
	IS 'return what derive would do for each source of a view, and the estimated cost; changes nothing';
COMMENT ON FUNCTION ruststream.verify
	IS 'return the keys whose rows differ between a target of derive and its query; with repair, refresh them';
COMMENT ON FUNCTION ruststream.refresh IS 'have a subscription of on_change handle all keys again, or those of a query';
COMMENT ON FUNCTION ruststream.run_pending
	IS 'handle the waiting changes in the caller''s transaction, for tests; returns the number of keys';
COMMENT ON VIEW ruststream.stat_view IS 'one row per target of derive: its state, its lag, and the cost of its runs';
COMMENT ON VIEW ruststream.sources
	IS 'one row per table that a subscription follows, and one for the clock: how keys are found, and the cost';
