/*
 * Embeddings: keep a vector for each text, and send many texts to a model in one request.
 *
 * The function receives the ids of up to 1,000 changed documents.  It locks no document while
 * the model works, but its transaction stays open.  Replace the function embed by a call to
 * your model.
 */
CREATE TABLE document (document_id bigint PRIMARY KEY, content text NOT NULL, embedding real[]);

CREATE FUNCTION embed(texts text[]) RETURNS TABLE (place bigint, vector real[]) LANGUAGE sql AS $$
    SELECT place, ARRAY[length(content), ascii(content)]::real[]
    FROM unnest(texts) WITH ORDINALITY AS t (content, place)
$$;

CREATE FUNCTION embed_documents(changed_ids bigint[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    ids bigint[];
    texts text[];
BEGIN
    SELECT array_agg(document_id), array_agg(content) INTO ids, texts
        FROM document WHERE document_id = ANY (changed_ids);
    IF ids IS NULL THEN
        RETURN;     -- the documents were deleted
    END IF;

    -- Skip a text that was edited while the model worked.  That edit calls the function again.
    UPDATE document SET embedding = vector
        FROM embed(texts) WHERE document_id = ids[place] AND content = texts[place];
END $$;

-- Two workers never have the same document, so a slow answer cannot replace a newer one.
SELECT ruststream.on_change('document', 'embed_documents', columns => '{content}', workers => 2);

INSERT INTO document VALUES (1, 'A queue is a table'), (2, 'One delivery');
UPDATE document SET content = 'One delivery is one transaction' WHERE document_id = 2;

CALL ruststream.wait_for('embed_documents');
SELECT document_id, embedding FROM document ORDER BY document_id;
--  document_id | embedding
-- -------------+-----------
--            1 | {18,65}
--            2 | {31,79}
