/*
 * The sizes above which new input is refused.  Check a limit when a call brings a value, and never when a value is
 * loaded, because stored queues, subscriptions and tasks must keep working.  docs/limits.md lists all limits.
 *
 * Twin: src/core/limit.c
 */

-- Raise 54000 if a value is longer than the limit for its kind.  The value may be NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.check_size(kind text, value text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	most_operator_characters CONSTANT integer := 1000;
	found_limit pg_catalog.record;
BEGIN
	SELECT l.* INTO STRICT found_limit
	FROM (VALUES
		('payload', 'the payload', 100000000, 'Store large values elsewhere, and publish a reference.'),
		('headers', 'the headers', 65536, 'Put large values into the payload.'),
		('group', 'the name of a group', 2500, 'Choose a shorter name.'),
		('partition_key', 'the partition key', 2500, 'Use a hash of the long value.'),
		('unique_key', 'the unique key', 2500, 'Use a hash of the long value.'),
		('lock_key', 'lock_key', 700, 'Write a short template such as ''jobs-{id}''.'),
		('schedule', 'the schedule', 16384, 'Use ranges and steps instead of long lists.'),
		('name', 'the name of a table or function', 2500,
			'Write only name or schema.name. To schedule a statement, pass it as command.'),
		('command', 'the command', 1000000, 'Move the statements into a function.')
	) AS l (kind, what, bytes, hint)
	WHERE l.kind = $1;
	IF octet_length(value) > found_limit.bytes THEN
		RAISE program_limit_exceeded USING
			MESSAGE = format('%s must not exceed %s bytes', found_limit.what, found_limit.bytes),
			HINT = found_limit.hint;
	END IF;
	-- The server's lexer needs quadratic time for such a run, as of comment openers, and ignores cancels meanwhile.
	IF kind = 'command' THEN
		PERFORM FROM regexp_matches(value COLLATE "C", '[-+*/<>=~!@#%^&|`?]{100,}', 'g') AS m
		WHERE length(m[1]) > most_operator_characters;
		IF FOUND THEN
			RAISE program_limit_exceeded USING
				MESSAGE = format('a run of operator characters in the command must not exceed %s bytes',
					most_operator_characters),
				HINT = 'Separate operators and comments by spaces, and build a long string with repeat().';
		END IF;
	END IF;
END $$;

-- Raise 54000 if the template of a lock key is too long, or has too many columns.  Call this before you parse it.
CREATE OR REPLACE FUNCTION ruststream_internal.check_lock_key_size(lock_key text)
RETURNS void
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	most_columns CONSTANT integer := 32;
BEGIN
	PERFORM ruststream_internal.check_size('lock_key', lock_key);
	IF regexp_count(replace(lock_key, '{{', ''), '[{]') > most_columns THEN
		RAISE program_limit_exceeded USING
			MESSAGE = format('lock_key must not exceed %s columns', most_columns),
			HINT = 'Name only the columns that identify the lock.';
	END IF;
END $$;
