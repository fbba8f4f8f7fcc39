# A call waits for its table while another session renames or replaces the table.  The call must
# follow the table, or fail, but never use the new owner of the name.

setup
{
	SET client_min_messages = error;
	CREATE SCHEMA rs_replaced;
	DO $$ BEGIN PERFORM ruststream.create_queue('rs_replaced.jobs', retention => '0'); END $$;
}

teardown
{
	DROP SCHEMA rs_replaced CASCADE;
}

session migration
setup { SET client_min_messages = error; BEGIN; }
step replace { ALTER TABLE rs_replaced.jobs RENAME TO old_jobs; CREATE TABLE rs_replaced.jobs (LIKE rs_replaced.old_jobs INCLUDING ALL); }
step commit { COMMIT; }

session caller
step publish { SELECT ruststream.publish('rs_replaced.jobs', '1'); }
step count { SELECT count(*) FROM rs_replaced.old_jobs; }

permutation publish replace publish commit count
