# A publisher with a unique key waits neither for a worker nor for pruning, and these do not wait for the publisher.

setup
{
	SET client_min_messages = error;
	DO $$ BEGIN
		PERFORM ruststream.subscribe('q', ruststream.create_queue('q', unique_key => true), NULL);
		PERFORM ruststream.publish('q', '1', unique_key => 'twin');
		INSERT INTO q (unique_key, processed_at) VALUES ('expired', '2000-01-01');
	END $$;
}

teardown { DO $$ BEGIN PERFORM ruststream.unsubscribe('q'); END $$; DROP TABLE q; }

session worker
step claim		{ BEGIN; SELECT id FROM ruststream.claim('q'); }
step ack		{ SELECT ruststream.settle('q', '1'); }
step retry		{ SELECT ruststream.settle('q', '1', ruststream.retry()); }
step bury		{ SELECT ruststream.settle('q', '1', ruststream.dead_letter()); }
step redrive	{ BEGIN; SELECT ruststream.redrive('q'); }
step first		{ BEGIN; SELECT ruststream.publish('q', '1', unique_key => 'new'); }
step done		{ COMMIT; }
step undo		{ ROLLBACK; }

session publisher
step begin		{ BEGIN; }
step snapshot	{ BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM q; }
step twin		{ SELECT ruststream.publish('q', '2', unique_key => 'twin'); }
step expired	{ SELECT ruststream.publish('q', '2', unique_key => 'expired'); }
step second		{ SELECT ruststream.publish('q', '2', unique_key => 'new'); }
step lock		{ SELECT id FROM q WHERE id = 2 FOR KEY SHARE; }
step commit		{ COMMIT; }
teardown		{ SELECT unique_key, payload, outcome FROM q ORDER BY id; }

# The twin runs, and then its ack is not committed yet.  That ack also prunes.
permutation claim twin ack twin expired done expired
# The twin starts before the publisher commits.  Pruning skips a locked row.
permutation begin twin lock claim ack done commit
# The twin is retried after the publisher's snapshot.
permutation snapshot claim retry done twin commit
# A dead twin keeps its key, so redrive meets no duplicate.
permutation claim bury done twin redrive twin done
# Only two first publishers wait for each other.
permutation first second done
permutation first second undo
permutation snapshot first done second commit
