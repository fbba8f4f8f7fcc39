-- Each task leaves one row in the table effect.
--
-- A repeated task increments "times".  A unique violation would hide the repetition, because an error
-- only leads to another attempt.  "turn" numbers the effects of a FIFO group or partition key.  The handler
-- reads the last number before it waits, so two tasks that run at the same time get the same one.
-- was_delayed says that the task had a delay, so later tasks with its partition key could overtake it.

CREATE TABLE published (queue text, id bigint, PRIMARY KEY (queue, id));
CREATE TABLE cancelled (queue text, id bigint);
CREATE TABLE effect (queue text, id bigint, times int, was_delayed boolean, group_key text, turn bigint, CONSTRAINT once UNIQUE (queue, id));
CREATE INDEX ON effect (queue, group_key, turn) WHERE group_key IS NOT NULL;

CREATE FUNCTION leave_effect(queue text, id bigint, was_delayed boolean DEFAULT false, group_key text DEFAULT NULL, seconds float DEFAULT 0)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	last bigint;
BEGIN
	IF group_key IS NOT NULL THEN
		SELECT coalesce(max(e.turn), 0) INTO last FROM effect AS e WHERE e.queue = leave_effect.queue AND e.group_key = leave_effect.group_key;
	END IF;
	INSERT INTO effect VALUES (queue, id, 1, was_delayed, group_key, last + 1) ON CONFLICT ON CONSTRAINT once DO UPDATE SET times = effect.times + 1;
	PERFORM pg_sleep(seconds);
END $$;
