/*
 * The rule of both editions for attaching a queue again while it has subscriptions.
 */

/*
 * Refuse to change the columns by which deliveries find and lock their rows.  Otherwise, a delivery with the new
 * description could take a row that a delivery with the old description is handling.  A column that the table no longer
 * has may be replaced, because it was renamed or dropped, and so the old description cannot deliver.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_protection(relation regclass,
	old_id name, new_id name, old_lease name, new_lease name, old_key text, new_key text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	piece pg_catalog.text := '[{][{]|[}][}]|[{]([^{}]*)[}]'; -- a literal brace, or a column
BEGIN
	IF regexp_split_to_array(old_key, piece) IS DISTINCT FROM regexp_split_to_array(new_key, piece) OR EXISTS (
		SELECT FROM unnest(
			ARRAY[old_id, old_lease] || ARRAY(SELECT m[1]::name FROM regexp_matches(old_key, piece, 'g') AS m),
			ARRAY[new_id, new_lease] || ARRAY(SELECT m[1]::name FROM regexp_matches(new_key, piece, 'g') AS m)
		) AS c (old_name, new_name)
		WHERE c.old_name IS DISTINCT FROM c.new_name AND (num_nulls(c.old_name, c.new_name) > 0
			OR EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attname = c.old_name)))
	THEN
		RAISE object_in_use USING
			MESSAGE = format('queue %s has subscriptions', relation),
			DETAIL = 'Its id_column, locked_until_column and lock_key cannot change, '
				'because a row that is being handled could be handled twice.',
			HINT = 'Detach the queue first.  That deletes its subscriptions.';
	END IF;
END $$;

-- Return the table that a user's text names in the user's search path, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.find_table(path text, name text)
RETURNS regclass
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM set_config('search_path', path, true);
	RETURN pg_catalog.to_regclass(name);
END $$;
