/*
 * Return the options for subscribe or schedule, completed with the stored value of each option that "given" lacks.  So
 * a caller resets only the options that it names, for which null means the default.  "stored" is the locked row that
 * the call replaces.  For a new subscription, it is the new row, which has no options yet.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.with_kept_options(stored ruststream_internal.subscription, given jsonb)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kept pg_catalog.jsonb := to_jsonb(stored) || jsonb_build_object('dead_letter', stored.dead_letter_group);
BEGIN
	RETURN jsonb_object_agg(o.name,
			coalesce(kept ->> o.name, CASE stored.kind WHEN 'schedule' THEN o.for_schedules END)) || given
	FROM ruststream_internal.options() AS o;
END $$;
