-- The handlers and publishers of both editions.

-- A few tasks fail at their first attempt, after they have written.
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	was_delayed boolean;
BEGIN
	EXECUTE format('SELECT retry_after IS NOT NULL FROM %I WHERE id = $1', d.subscription) INTO was_delayed USING d.id::bigint;
	PERFORM leave_effect(d.subscription, d.id::bigint, was_delayed, task ->> 'key', d.id::bigint % 3 * 0.01);
	IF d.attempt = 1 AND d.id::bigint % 50 = 1 THEN
		RETURN ruststream.retry();
	ELSIF d.attempt = 1 AND d.id::bigint % 50 = 2 THEN
		RAISE 'the first attempt fails';
	ELSIF d.attempt = 1 AND d.id::bigint % 200 = 3 THEN
		PERFORM pg_sleep(0.25);	-- longer than the timeout
	END IF;
	RETURN ruststream.ack();
END $$;

-- Add tasks if the backlog is small.  Count only the newest tasks, because counting all tasks would read every row that has ended.
CREATE FUNCTION publish(queue text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	key_column name := (SELECT attname FROM pg_attribute WHERE attrelid = quote_ident(queue)::regclass AND attname IN ('group_name', 'partition_key'));
BEGIN
	EXECUTE format($query$
		WITH task AS (
			INSERT INTO %1$I (payload, %2$I) SELECT jsonb_build_object('key', key), %3$s FROM (SELECT %4$s AS key FROM generate_series(1, 40)) AS new
			WHERE (SELECT count(*) < 40 FROM %1$I WHERE id > (SELECT max(id) - 400 FROM published WHERE queue = %1$L))
			RETURNING id)
		INSERT INTO published SELECT %1$L, id FROM task
	$query$, queue, coalesce(key_column, 'priority'), CASE WHEN key_column IS NULL THEN 'NULL' ELSE 'key' END,
		CASE WHEN key_column IS NULL THEN 'NULL' ELSE $key$'key ' || (random() * 9)::int$key$ END);
END $$;

-- The handler of a schedule.
CREATE FUNCTION note_time(at timestamptz) RETURNS void LANGUAGE sql AS $$
	SELECT leave_effect('schedule', extract(epoch FROM at)::bigint, false, 'schedule');
$$;

-- Derived data: the number of articles in each category.
CREATE TABLE article (id int PRIMARY KEY, category_id int);
CREATE INDEX ON article (category_id);
CREATE TABLE category_size (category_id int PRIMARY KEY, articles bigint);

CREATE FUNCTION count_articles(changed_id int) RETURNS void LANGUAGE sql AS $$
	INSERT INTO category_size SELECT changed_id, count(*) FROM article WHERE category_id = changed_id
	ON CONFLICT (category_id) DO UPDATE SET articles = excluded.articles;
$$;

-- Insert, move and delete articles.  If a change were lost, a later change in the same category would
-- repair the count and hide the loss.  So each article has its own category, and after its insertion
-- it is either moved, deleted or never changed again.
CREATE FUNCTION change_articles() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	last int := (SELECT coalesce(max(id), 0) FROM article);
BEGIN
	INSERT INTO article SELECT id, id FROM generate_series(last + 1, last + 3) AS id;
	UPDATE article SET category_id = -category_id WHERE id = last - 1;
	DELETE FROM article WHERE id = last - 2;
END $$;
