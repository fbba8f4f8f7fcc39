-- Call a function after each change of a table, without ruststream.on_change.  This works in the plain SQL edition.
CREATE TABLE comment (id int PRIMARY KEY, post_id int NOT NULL);
CREATE INDEX ON comment (post_id);
CREATE TABLE comment_count (post_id int PRIMARY KEY, comments bigint NOT NULL);
INSERT INTO comment VALUES (1, 10), (2, 20), (3, 30);

-- Each write adds a task, so keep no history.
SELECT ruststream.create_queue('changed_posts', partition_key => true, retention => '0');

-- An update can move a comment, so publish the old and the new key.  Writers need INSERT on the queue.
CREATE FUNCTION publish_post() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    INSERT INTO changed_posts (partition_key, payload)
    SELECT DISTINCT id, to_jsonb(id) FROM (VALUES (OLD.post_id), (NEW.post_id)) AS post (id) WHERE id IS NOT NULL;
    RETURN NULL;
END $$;

CREATE TRIGGER publish_post AFTER INSERT OR DELETE OR UPDATE OF post_id ON comment
    FOR EACH ROW EXECUTE FUNCTION publish_post();
-- If logical replication fills this table but not the queue, the trigger fires only after this command:
--     ALTER TABLE comment ENABLE ALWAYS TRIGGER publish_post;

-- The handler gets only the key, and reads the current rows.  So one call can replace all waiting tasks of that key.
CREATE FUNCTION count_comments(post jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM comment_count WHERE post_id = post::int;
    INSERT INTO comment_count SELECT post_id, count(*) FROM comment WHERE post_id = post::int GROUP BY post_id;
END $$;

SELECT ruststream.subscribe('count_comments', 'changed_posts', 'count_comments', coalescing => true);

-- Publish the keys that exist already.  Repeat this after a change that fires no row trigger, such as TRUNCATE.
INSERT INTO changed_posts (partition_key, payload)
SELECT post_id, to_jsonb(post_id) FROM (SELECT post_id FROM comment UNION SELECT post_id FROM comment_count) AS post;
CALL ruststream.drain('count_comments');

INSERT INTO comment VALUES (4, 40), (5, 40), (6, 40);
UPDATE comment SET post_id = 40 WHERE id = 2;
DELETE FROM comment WHERE id = 3;
CALL ruststream.drain('count_comments');

SELECT * FROM comment_count ORDER BY post_id;
--  post_id | comments
-- ---------+----------
--       10 |        1
--       40 |        4
