
/*
 * The steps that bring the tables and types of shared/schema.sql and shared/tables.sql up to date, oldest first.  Both
 * editions run them before they replace their routines and views.
 *
 * Earlier installations with the same version number differ, so each step tests for its own object.  A step also drops
 * what CREATE OR REPLACE cannot change, such as a function that returns another type.  Only append columns,
 * because C numbers some, and a running CALL of the plain edition finishes its time slice with the old code.
 */

ALTER TABLE ruststream_internal.schedule_run ADD COLUMN IF NOT EXISTS row_count bigint;

-- confirm_pairs.sql fills it.
ALTER TABLE ruststream_internal.subscription ADD COLUMN IF NOT EXISTS shares_rows boolean;
