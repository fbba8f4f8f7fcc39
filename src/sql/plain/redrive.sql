/*
 * Moving dead letters back where they came from.
 */

-- Return the subscriptions that use this dead-letter destination and that the caller may manage.
CREATE OR REPLACE FUNCTION ruststream.internal_of_dead_letter(
	source text, source_table regclass)
RETURNS SETOF ruststream.subscription
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT s.* FROM ruststream.subscription AS s
WHERE (s.dead_letter_group = $1 OR s.dead_letter_table = $2::oid);
$$;

-- Return the column values that reset a redriven row, as if it had just been published.
CREATE OR REPLACE FUNCTION ruststream.internal_fresh(queue ruststream.queue)
RETURNS jsonb
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(jsonb_object_agg(v.column_name, v.value) FILTER (WHERE v.column_name IS NOT NULL), '{}')
FROM (VALUES
		(queue.attempt_column, '1'), (queue.retry_after_column, 'DEFAULT'), (queue.published_at_column, 'DEFAULT'),
		(queue.locked_until_column, 'NULL'),
		(queue.headers_column, format('ruststream.internal_change_headers(q.%s::pg_catalog.json,
			''{ruststream-origin-queue,ruststream-origin-group,ruststream-origin-subscription,ruststream-reason,ruststream-sqlstate,ruststream-dead-lettered-at}'', NULL)::%s',
			quote_ident(queue.headers_column), ruststream.internal_type_name(queue, queue.headers_column))))
	AS v (column_name, value);
$$;

/*
 * Move each row to the origin in its headers, otherwise to the named subscription, otherwise to the
 * only subscription that uses this destination.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_redrive(path text, source text, max_rows bigint, subscription text, id text)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	source_table regclass;
	chosen ruststream.subscription;
	origin ruststream.queue;
	origins regclass[];
	dead record;
	target text;
	moved bigint := 0;
BEGIN
	PERFORM pg_catalog.set_config('search_path', path, true);
	source_table := pg_catalog.to_regclass(source);
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	IF subscription IS NOT NULL THEN
		chosen := ruststream.internal_subscription_found(subscription);
	END IF;
	origins := ARRAY(SELECT DISTINCT s.queue FROM ruststream.internal_of_dead_letter(source, source_table) AS s);
	IF origins = '{}' THEN
		RAISE undefined_object USING
			MESSAGE = format('"%s" is not the dead_letter of a subscription that you own', source),
			HINT = 'Name a dead-letter group, or a dead-letter table.';
	END IF;

	FOREACH origin.relation IN ARRAY origins LOOP
		origin := ruststream.internal_queue_found(origin.relation);
		CONTINUE WHEN origin.group_column IS NULL OR origin.relation <> chosen.queue;
		-- Without a header, a row goes to the group of the named or only subscription.
		SELECT CASE WHEN count(DISTINCT coalesce(s.group_name, s.name)) = 1 THEN min(coalesce(s.group_name, s.name)) END INTO target
			FROM ruststream.internal_of_dead_letter(source, NULL) AS s
			WHERE s.queue = origin.relation AND s.name = coalesce(subscription, s.name);
		FOR dead IN EXECUTE format('SELECT q.%I::text AS id, coalesce(%s, %L) AS origin FROM %s AS q WHERE q.%I = %L%s ORDER BY %s LIMIT %L FOR UPDATE SKIP LOCKED',
			origin.id_column, coalesce('ruststream.internal_header(q.' || quote_ident(origin.headers_column) || '::json, ''ruststream-origin-group'')', 'NULL'), target,
			ruststream.internal_label(origin.relation), origin.group_column, source,
			coalesce(' AND q.' || quote_ident(origin.processed_at_column) || ' IS NULL', '')
				|| CASE WHEN id IS NULL THEN '' ELSE format(' AND q.%I = %L', origin.id_column, id) END,
			ruststream.internal_claim_order(origin), max_rows - moved)
		LOOP
			PERFORM ruststream.internal_require_origin(dead.id, dead.origin);
			PERFORM ruststream.internal_execute(path, format('UPDATE %s AS q SET %s WHERE q.%I OPERATOR(pg_catalog.=) %L', ruststream.internal_label(origin.relation),
					string_agg(format('%I = %s', f.key, f.value), ', '), origin.id_column, dead.id))
				FROM jsonb_each_text(ruststream.internal_fresh(origin) || jsonb_build_object(origin.group_column, quote_literal(dead.origin))) AS f;
			moved := moved + 1;
		END LOOP;
	END LOOP;
	IF source_table IS NULL OR NOT EXISTS (SELECT FROM ruststream.internal_of_dead_letter(NULL, source_table)) THEN
		RETURN moved;
	END IF;

	target := ruststream.internal_label(coalesce(chosen.queue, CASE WHEN cardinality(origins) = 1 THEN origins[1] END));
	origin := ruststream.internal_queue_found(origins[1]);
	FOR dead IN EXECUTE format('SELECT q.ctid AS place, q.tableoid AS relation, q.%I::text AS id, coalesce(%s, %L) AS origin FROM %s AS q%s
			ORDER BY %s LIMIT %L FOR UPDATE SKIP LOCKED',
		origin.id_column, coalesce('ruststream.internal_header(q.' || quote_ident(origin.headers_column) || '::json, ''ruststream-origin-queue'')', 'NULL'), target,
		ruststream.internal_label(source_table), CASE WHEN id IS NOT NULL THEN format(' WHERE q.%I = %L', origin.id_column, id) END,
		ruststream.internal_claim_order(origin), max_rows - moved)
	LOOP
		PERFORM ruststream.internal_require_origin(dead.id, CASE WHEN to_regclass(dead.origin) = ANY (origins) THEN dead.origin END);
		origin := ruststream.internal_queue_found(dead.origin::regclass);
		-- A column that is left out gets its default.
		PERFORM ruststream.internal_execute(path, format('WITH q AS (
					DELETE FROM %s AS q WHERE q.ctid OPERATOR(pg_catalog.=) %L AND q.tableoid OPERATOR(pg_catalog.=) %L RETURNING q.*)
				INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE SELECT %s FROM q',
				ruststream.internal_label(source_table), dead.place, dead.relation, ruststream.internal_label(origin.relation),
				string_agg(quote_ident(a.attname), ', '),
				string_agg(coalesce(f.fresh ->> a.attname, 'q.' || quote_ident(a.attname)), ', ')))
			FROM pg_attribute AS a CROSS JOIN ruststream.internal_fresh(origin) AS f (fresh)
			WHERE a.attrelid = origin.relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
				AND f.fresh ->> a.attname IS DISTINCT FROM 'DEFAULT';
		moved := moved + 1;
	END LOOP;
	RETURN moved;
END $$;

CREATE OR REPLACE FUNCTION ruststream.internal_require_origin(id text, origin text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF origin IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the dead letter %s does not say where it came from', id),
			HINT = 'Name a subscription: ruststream.redrive(.., subscription => ..).';
	END IF;
END $$;

CREATE OR REPLACE FUNCTION ruststream.redrive(
	source text,
	max_rows bigint DEFAULT NULL,
	subscription text DEFAULT NULL,
	id text DEFAULT NULL)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT ruststream.internal_redrive(pg_catalog.current_setting('search_path'), source, max_rows, subscription, id);
$$;

CREATE OR REPLACE FUNCTION ruststream.dead_letters(
	subscription text,
	max_rows integer DEFAULT 100,
	OUT id text,
	OUT attempt bigint,
	OUT payload text,
	OUT headers json)
RETURNS SETOF record
LANGUAGE plpgsql STRICT
SET lock_timeout = '100ms'
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	source regclass := coalesce(s.dead_letter_table, CASE WHEN s.dead_letter_group IS NOT NULL THEN s.queue END);
BEGIN
	IF source IS NULL THEN
		RETURN;
	END IF;
	PERFORM ruststream.internal_check_caller(ARRAY[source]);
	RETURN QUERY EXECUTE format('SELECT concat(q.%1$I), %2$s::bigint, %3$s, %4$s::json
		FROM (SELECT * FROM (SELECT * FROM %5$s AS q WHERE %6$s LIMIT 10000) AS q ORDER BY q.%1$I DESC LIMIT %7$L) AS q',
		queue.id_column,
		ruststream.internal_as_text(source, queue.attempt_column),
		ruststream.internal_as_text(source, queue.payload_column),
		ruststream.internal_as_text(source, queue.headers_column),
		ruststream.internal_label(source),
		CASE WHEN s.dead_letter_table IS NOT NULL THEN 'true' ELSE format('q.%I = %L%s', queue.group_column, s.dead_letter_group,
			' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL') END,
		max_rows);
END $$;
