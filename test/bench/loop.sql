-- A hand-written loop without the extension.  Each task has its own transaction, so a failed
-- task does not stop the others.
CREATE PROCEDURE loop() LANGUAGE plpgsql AS $$
DECLARE
	t task;
	done boolean;
BEGIN
	LOOP
		SELECT * INTO t FROM task
		WHERE retry_after IS NULL OR retry_after <= clock_timestamp()
		ORDER BY priority NULLS FIRST, retry_after NULLS FIRST, id
		LIMIT 1 FOR UPDATE SKIP LOCKED;
		EXIT WHEN NOT FOUND;
		BEGIN
			PERFORM work(t);
			done := true;
		EXCEPTION WHEN others THEN
			done := false;
		END;
		-- Delete outside the EXCEPTION block.  If a subtransaction deletes a row that its
		-- parent has locked, PostgreSQL cannot mark the row's index entries as dead.  Each
		-- search for the next task would then read all of them.
		IF done THEN
			DELETE FROM task WHERE id = t.id;
		ELSE
			UPDATE task SET attempt = attempt + 1, retry_after = clock_timestamp() + '1 s' WHERE id = t.id;
		END IF;
		COMMIT;
	END LOOP;
END $$;
