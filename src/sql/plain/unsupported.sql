/*
 * The functions that need C.  In this edition, they raise an error.
 */

CREATE OR REPLACE FUNCTION ruststream_internal.need_extension(function text, hint text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE feature_not_supported USING
		MESSAGE = format('ruststream.%s needs the extension', function),
		DETAIL = 'This is the plain SQL edition of ruststream.',
		HINT = hint;
END $$;

CREATE OR REPLACE FUNCTION ruststream.autonomous(sql text)
RETURNS bigint
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('autonomous', 'Install the extension on a server that can load it.');
END $$;

CREATE OR REPLACE FUNCTION ruststream.cancel(queue regclass, id text)
RETURNS boolean
LANGUAGE plpgsql STRICT
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('cancel', 'Install the extension on a server that can load it.');
END $$;

CREATE OR REPLACE FUNCTION ruststream.derive(
	target text,
	view regclass DEFAULT NULL,
	key name[] DEFAULT NULL,
	reset name[] DEFAULT NULL,
	refresh_interval interval DEFAULT NULL,
	consistent boolean DEFAULT false,
	deltas boolean DEFAULT false,
	workers integer DEFAULT NULL,
	min_interval interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL)
RETURNS regclass
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('derive',
		'Write a function for ruststream.on_change, or install the extension on a server that can load it.');
END $$;

CREATE OR REPLACE FUNCTION ruststream.verify(target regclass, repair boolean DEFAULT false)
RETURNS TABLE (key text, difference text)
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.need_extension('verify',
		'Compare the tables with a query, or install the extension on a server that can load it.');
END $$;
