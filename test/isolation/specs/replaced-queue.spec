# A call waits for its table while another session renames or replaces the table.  The call must
# follow the table, or fail, but never use the new owner of the name.

setup
{
	SET client_min_messages = error;
	CREATE SCHEMA rs_replaced;
	CREATE TABLE rs_replaced.item (id int PRIMARY KEY);
	CREATE FUNCTION rs_replaced.follow(id int) RETURNS void LANGUAGE sql AS '';
	DO $$ BEGIN
		PERFORM ruststream.on_change('rs_replaced.item', 'rs_replaced.follow', workers => 0, backfill => false);
		PERFORM ruststream.create_queue('rs_replaced.jobs');
	END $$;
}

teardown
{
	DROP SCHEMA rs_replaced CASCADE;
}

session migration
setup { SET client_min_messages = error; BEGIN; }
step drop { DROP TABLE rs_replaced.follow_changes CASCADE; }
step rename { ALTER TABLE rs_replaced.follow_changes RENAME TO old_changes; }
step view { CREATE VIEW rs_replaced.follow_changes AS SELECT 1 / 0 AS id, NULL::text AS key; }
step replace { ALTER TABLE rs_replaced.jobs RENAME TO old_jobs; CREATE TABLE rs_replaced.jobs (LIKE rs_replaced.old_jobs INCLUDING ALL); }
step commit { COMMIT; }

session caller
step wait_for { CALL ruststream.wait_for('follow'); }
step publish { SELECT ruststream.publish('rs_replaced.jobs', '1'); }
step count { SELECT count(*) FROM rs_replaced.old_jobs; }

permutation drop view wait_for commit
permutation rename view wait_for commit
permutation publish replace publish commit count
