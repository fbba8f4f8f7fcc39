/*
 * Act as an operator: give a subscription another value for each declared option, and return the names of those that
 * the server has accepted.  Some options exclude each other, so call this until it returns none.  Each call first
 * resets the options in "done", and skips them.
 */
CREATE OR REPLACE FUNCTION public.tune(subscription text, done text[])
RETURNS SETOF text
LANGUAGE plpgsql
AS $$
DECLARE
	stored jsonb;
	o record;
	value text;
BEGIN
	PERFORM ruststream.alter_subscription(subscription, reset => done);
	SELECT to_jsonb(s) INTO STRICT stored FROM ruststream.subscriptions AS s WHERE s.name = subscription;
	FOR o IN SELECT *, stored ->> d.name AS present FROM ruststream_internal.options() AS d WHERE d.name <> ALL (done) LOOP
		value := CASE o.type
			WHEN 'boolean' THEN (o.present::boolean IS NOT TRUE)::text
			WHEN 'integer' THEN (coalesce(o.present, o.allowed[1])::integer + 1)::text
			WHEN 'interval' THEN (coalesce(o.present, o.allowed[1])::interval + '7 s')::text
			WHEN 'text' THEN coalesce((array_remove(o.allowed, o.present))[1], 'other_' || o.name)
		END;
		ASSERT value IS NOT NULL, format('tune lacks a value for the type %s', o.type);
		BEGIN
			EXECUTE format('SELECT ruststream.alter_subscription(%L, %I => %L)', subscription, o.name, value);
			RETURN NEXT o.name;
		EXCEPTION
			WHEN invalid_parameter_value OR feature_not_supported OR invalid_function_definition THEN
				NULL;
		END;
	END LOOP;
END $$;
