/*
 * Refuse the COMMIT of a transaction that has claimed a row with a row lock, and has not settled it.  The handler's
 * writes would be committed, and the row would be delivered again.
 *
 * Only a deferred trigger runs at a commit.  So while a row is unsettled, the transaction has exactly one pending event
 * of the trigger on the table unsettled_claim.  The local setting ruststream_session.unsettled has an id of such a row
 * for each subscription.  A rollback to a savepoint restores both the event and the setting.
 *
 * Twin: src/backend/api/claim/claimed.c
 */

-- Add an event for the trigger.  The event does not need its row.
CREATE OR REPLACE FUNCTION ruststream_internal.defer_commit_check(subscription text, row_id text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	inserted pg_catalog.tid;
BEGIN
	SET CONSTRAINTS ruststream_internal.refuse_unsettled DEFERRED;
	INSERT INTO ruststream_internal.unsettled_claim AS c (subscription, row_id) VALUES ($1, $2)
	RETURNING c.ctid INTO inserted;
	DELETE FROM ruststream_internal.unsettled_claim AS c WHERE c.ctid = inserted;
END $$;

/*
 * After a claim or a settlement, note one of the subscription's rows that are still unsettled, or NULL if none is left.
 * A settlement has used up the event, because it sets is_settling before it fires the deferred triggers.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_unsettled(subscription text, row_id text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	unsettled pg_catalog.jsonb := coalesce(nullif(current_setting('ruststream_session.unsettled', true), ''), '{}');
	has_event boolean := unsettled <> '{}'
		AND current_setting('ruststream_session.is_settling', true) IS DISTINCT FROM 'on';
	ignored pg_catalog.text;
BEGIN
	unsettled := jsonb_strip_nulls(unsettled || jsonb_build_object(subscription, row_id));
	ignored := set_config('ruststream_session.unsettled', unsettled::text, true)
		|| set_config('ruststream_session.is_settling', '', true);
	IF unsettled <> '{}' AND NOT has_event THEN
		subscription := jsonb_path_query_first(unsettled, '$.keyvalue()') ->> 'key';
		ignored := ruststream_internal.defer_commit_check(subscription, unsettled ->> subscription);
	END IF;
END $$;

/*
 * Refuse the commit.  SET CONSTRAINTS .. IMMEDIATE fires this trigger too, and then we add a new event instead.  To
 * tell the two apart, insert a row without a subscription: its event fires immediately only after SET CONSTRAINTS.
 *
 * This function runs as our owner, because the handler may have changed its role.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_unsettled()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NEW.subscription IS NULL THEN
		RAISE SQLSTATE 'RS000';
	ELSIF current_setting('ruststream_session.is_settling', true) = 'on' THEN
		RETURN NULL;
	END IF;
	BEGIN
		INSERT INTO ruststream_internal.unsettled_claim (subscription) VALUES (NULL);
		RAISE invalid_transaction_termination USING
			MESSAGE = format('row %s of subscription "%s" is claimed, but not settled', NEW.row_id, NEW.subscription),
			DETAIL = 'The handler''s writes would be committed, and the row would be delivered again.',
			HINT = 'Between BEGIN and COMMIT, call ruststream.settle for each claimed row, or ROLLBACK.';
	EXCEPTION
		WHEN SQLSTATE 'RS000' THEN
			PERFORM ruststream_internal.defer_commit_check(NEW.subscription, NEW.row_id);
	END;
	RETURN NULL;
END $$;

-- A constraint trigger cannot be replaced.  If it were INITIALLY DEFERRED, deliver() would share no commits.
DO $$
BEGIN
	IF NOT EXISTS (SELECT FROM pg_trigger AS t
		WHERE t.tgrelid = 'ruststream_internal.unsettled_claim'::regclass AND t.tgname = 'refuse_unsettled')
	THEN
		CREATE CONSTRAINT TRIGGER refuse_unsettled AFTER INSERT ON ruststream_internal.unsettled_claim
			DEFERRABLE FOR EACH ROW EXECUTE FUNCTION ruststream_internal.refuse_unsettled();
		ALTER TABLE ruststream_internal.unsettled_claim ENABLE ALWAYS TRIGGER refuse_unsettled;
	END IF;
END $$;
