/*
 * Embeddings: send many texts to a model in one request.
 *
 * The handler receives up to 100 rows.  The queue uses leases, so no row is locked
 * while the model works.  The call still holds a snapshot, like every SQL
 * statement.  Replace the function embed by a call to your model.
 */
CREATE TABLE document (document_id bigint PRIMARY KEY, content text, embedding real[]);
SELECT ruststream.create_queue('embedding', form => 'lease');

CREATE FUNCTION embed(texts text[]) RETURNS TABLE (place bigint, vector real[]) LANGUAGE sql AS $$
    SELECT place, ARRAY[length(content), ascii(content)]::real[]
    FROM unnest(texts) WITH ORDINALITY AS t (content, place)
$$;

CREATE PROCEDURE embed_documents(tasks embedding[]) LANGUAGE plpgsql AS $$
DECLARE
    ids bigint[];
    texts text[];
BEGIN
    SELECT array_agg(document_id), array_agg(content) INTO ids, texts
        FROM document WHERE document_id IN (SELECT (payload ->> 'document')::bigint FROM unnest(tasks));
    COMMIT;     -- a procedure may commit between its steps

    UPDATE document SET embedding = vector
        FROM embed(texts) WHERE document_id = ids[place];
END $$;

SELECT ruststream.subscribe('embed', 'embedding', 'embed_documents', batch_size => 100, transactional => false);

INSERT INTO document VALUES (1, 'A queue is a table'), (2, 'One delivery is one transaction');
SELECT ruststream.publish('embedding', jsonb_build_object('document', document_id)) FROM document;

-- Wait for the worker.
DO $$ BEGIN WHILE EXISTS (SELECT FROM embedding) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;

SELECT document_id, embedding FROM document ORDER BY document_id;
--  document_id | embedding
-- -------------+-----------
--            1 | {18,65}
--            2 | {31,79}
