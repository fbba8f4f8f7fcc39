/*
 * The functions that need C.  In this edition, they raise an error.
 */

CREATE OR REPLACE FUNCTION ruststream.autonomous(sql text)
RETURNS bigint
LANGUAGE plpgsql
AS $$
BEGIN
	RAISE feature_not_supported USING
		MESSAGE = 'ruststream.autonomous needs the extension',
		DETAIL = 'This is the plain SQL edition of ruststream.',
		HINT = 'Install the extension on a server that can load it.';
END $$;

CREATE OR REPLACE FUNCTION ruststream.cancel(queue regclass, id text)
RETURNS boolean
LANGUAGE plpgsql STRICT
AS $$
BEGIN
	RAISE feature_not_supported USING
		MESSAGE = 'ruststream.cancel needs the extension',
		DETAIL = 'This is the plain SQL edition of ruststream.',
		HINT = 'Install the extension on a server that can load it.';
END $$;
