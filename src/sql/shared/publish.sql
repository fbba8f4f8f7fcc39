/*
 * The variants of publish that convert their arguments.
 *
 * PostgreSQL does not convert json to jsonb in a function call, so payloads of type json need a function of
 * their own.  The different types of "queue" keep calls unambiguous.  If the queue and the payload are both
 * literals, PostgreSQL chooses the function that takes text.  If the queue is a regclass and the payload is a
 * literal, it chooses the edition's own function, because a domain is not an exact match.
 */

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue ruststream_internal.queue_name,
	payload json,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2::pg_catalog.jsonb, $3, $4, $5, $6, $7, $8, $9)';

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue text,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2, $3, $4, $5, $6, $7, $8, $9)';
