# An expired lease is extended while a more urgent row of its partition key is claimed.  Only one of
# the two may succeed, whichever begins first.  The row of another key is claimed in any case.

setup
{
	SET client_min_messages = error;
	CREATE SCHEMA rs_revoked;
	DO $$ BEGIN
		PERFORM ruststream.subscribe('revoked', ruststream.create_queue('rs_revoked.jobs', 'lease', partition_key => true, retention => '0'), NULL);
	END $$;
	INSERT INTO rs_revoked.jobs (id, partition_key, priority, locked_until)
	VALUES (1, 'a', 5, to_timestamp(1)), (2, 'a', 1, NULL), (3, 'b', 2, NULL);
}

teardown
{
	DROP SCHEMA rs_revoked CASCADE;
}

session stalled
setup { BEGIN; }
step extend { SELECT ruststream.extend('revoked', '1', '1000000') IS NOT NULL AS extended; }
step end_extend { COMMIT; }

session other
setup { BEGIN; }
step claim { SELECT id FROM ruststream.claim('revoked', 10) ORDER BY id; }
step end_claim { COMMIT; }
step leased { SELECT id FROM rs_revoked.jobs WHERE locked_until > now() ORDER BY id; }

permutation extend claim end_extend end_claim leased
permutation claim extend end_claim end_extend leased
