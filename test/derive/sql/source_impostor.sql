-- on_change creates its triggers by OID, and fires no event trigger that could swap the name of its source.
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE SCHEMA rs_tools;
SET search_path = rs_tools;
CREATE SCHEMA rs_here CREATE TABLE own (id int PRIMARY KEY);
CREATE SCHEMA rs_impostor CREATE TABLE own (id int PRIMARY KEY);
CREATE FUNCTION changed(id int) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION swap() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    ALTER SCHEMA rs_here RENAME TO rs_between;
    ALTER SCHEMA rs_impostor RENAME TO rs_here;
    ALTER SCHEMA rs_between RENAME TO rs_impostor;
END $$;
CREATE EVENT TRIGGER rs_swap ON ddl_command_start WHEN TAG IN ('CREATE TRIGGER') EXECUTE FUNCTION swap();
SELECT ruststream.on_change('rs_here.own', 'changed', workers => 0);
SELECT tgrelid::regclass, tgname FROM pg_trigger WHERE tgrelid IN ('rs_here.own'::regclass, 'rs_impostor.own'::regclass) ORDER BY 2;
DROP SCHEMA rs_here, rs_impostor, rs_tools CASCADE;
