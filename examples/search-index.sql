/*
 * Search index: keep a text search column up to date without slowing down writers.
 *
 * The function runs after each commit that changes a title or a body, and once for
 * each article that exists already.
 */
CREATE TABLE article (article_id bigint PRIMARY KEY, title text, body text, document tsvector);
CREATE INDEX ON article USING gin (document);
INSERT INTO article VALUES (1, 'Trees', 'An oak grows slowly.');

CREATE FUNCTION index_article(changed_id bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE article
        SET document = setweight(to_tsvector('english', title), 'A') || to_tsvector('english', body)
        WHERE article_id = changed_id;
END $$;
SELECT ruststream.on_change('article', 'index_article', columns => '{title, body}');

INSERT INTO article VALUES (2, 'Growth', 'How a city grows.'), (3, 'Rivers', 'A river finds its way.');

-- Wait until the changes up to now are indexed.  Most applications do not need this.
CALL ruststream.wait_for('index_article');

SELECT article_id, title FROM article WHERE document @@ to_tsquery('english', 'growing') ORDER BY article_id;
--  article_id | title
-- ------------+--------
--           1 | Trees
--           2 | Growth
