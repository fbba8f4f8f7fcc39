/*
 * Embeddings: keep a vector for each text, and never the vector of an older text.
 *
 * derive copies each text to a table that is also a queue.  A changed text makes its row due
 * again and clears its lease.  So a worker that still has the old text cannot store its result.
 * The function embed stands in for a model, until embeddings.py takes over with a real one.
 */
CREATE TABLE document (document_id bigint PRIMARY KEY, title text, body text);
CREATE VIEW document_text AS
    SELECT document_id, concat_ws(': ', title, body) AS content FROM document;

CREATE TABLE document_vector (
    document_id bigint PRIMARY KEY,
    content text,
    embedding real[],           -- this column and the next ones are not in the view
    processed_at timestamptz,
    locked_until timestamptz
);
CREATE INDEX ON document_vector (document_id) WHERE processed_at IS NULL;

SELECT ruststream.derive('document_vector', 'document_text', key => '{document_id}',
    reset => '{embedding, processed_at, locked_until}');
SELECT ruststream.attach_queue('document_vector', 'document_id',
    processed_at_column => 'processed_at', locked_until_column => 'locked_until');

CREATE FUNCTION embed(content text) RETURNS real[] LANGUAGE sql AS $$
    SELECT ARRAY[length(content), ascii(content)]::real[]
$$;

CREATE FUNCTION embed_document(task document_vector) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    result real[] := embed(task.content);   -- first the slow step, while no row is locked
BEGIN
    UPDATE document_vector SET embedding = result WHERE document_id = task.document_id;
END $$;
SELECT ruststream.subscribe('embed', 'document_vector', 'embed_document', workers => 2);

INSERT INTO document VALUES (1, 'Queues', 'A queue is a table'), (2, 'Deliveries', 'One');
UPDATE document SET body = 'One delivery is one transaction' WHERE document_id = 2;

-- Wait for the texts, and then for their vectors.
CALL ruststream.wait_for('document_vector');
DO $$ BEGIN
    WHILE EXISTS (SELECT FROM document_vector WHERE processed_at IS NULL) LOOP
        PERFORM pg_sleep(0.01);
    END LOOP;
END $$;
SELECT document_id, embedding FROM document_vector ORDER BY document_id;
--  document_id | embedding
-- -------------+-----------
--            1 | {26,81}
--            2 | {43,68}

-- Leave the queue to embeddings.py, and let it compute all vectors again.
SELECT ruststream.subscribe('embed', 'document_vector', handler => NULL);
BEGIN;
SET LOCAL ruststream_session.reopen = on;
UPDATE document_vector SET embedding = NULL, processed_at = NULL, locked_until = NULL;
COMMIT;
-- With pgvector, also run: ALTER TABLE document_vector ALTER embedding TYPE vector(384);
