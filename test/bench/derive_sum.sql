-- The total of each of four stores, which have :rows sales each.  It is maintained in the way that :way names.
\ir derive_staleness.sql

CREATE TABLE sale (store int NOT NULL, day int NOT NULL, amount int, version bigint);
INSERT INTO sale SELECT i % 4, i * 365::bigint / (4 * :rows), i % 100, 0 FROM generate_series(0, 4 * :rows - 1) AS i;
CREATE INDEX ON sale (store, day);
VACUUM ANALYZE sale;

CREATE VIEW wanted AS SELECT store AS id, sum(amount) AS total, max(version) AS version FROM sale GROUP BY store;

CREATE FUNCTION write(version bigint, tables int) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	store CONSTANT int := floor(random() * 4);
BEGIN
	INSERT INTO sale VALUES (store, floor(random() * 365), 1, version);
	RETURN store;
END $$;

CREATE FUNCTION add_delta() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	UPDATE result SET total = total + new.amount, version = greatest(version, new.version) WHERE id = new.store;
	RETURN NULL;
END $$;

SELECT unnest(CASE :'way'
	WHEN 'trigger' THEN ARRAY['CREATE TABLE result AS TABLE wanted', 'ALTER TABLE result ADD PRIMARY KEY (id)',
		'CREATE TRIGGER add_delta AFTER INSERT ON sale FOR EACH ROW EXECUTE FUNCTION add_delta()']
	WHEN 'derive' THEN ARRAY[$$SELECT ruststream.derive('result', 'wanted', key => '{id}', deltas => false)$$]
	WHEN 'target_lag' THEN ARRAY[$$SELECT ruststream.derive('result', 'wanted', key => '{id}', deltas => false, target_lag => '1 s')$$]
	WHEN 'deltas' THEN ARRAY[$$SELECT ruststream.derive('result', 'wanted', key => '{id}', deltas => true)$$]
	END) \gexec
:wait;
