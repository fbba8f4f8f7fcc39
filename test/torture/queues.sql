-- The handlers and publishers of both editions.

-- A few tasks fail at their first attempt, after they have written.  Others snooze, or die.
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	was_delayed boolean;
BEGIN
	EXECUTE format('SELECT retry_after <> ''epoch'' FROM %I WHERE id = $1', d.subscription) INTO was_delayed USING d.id::bigint;
	PERFORM leave_effect(d.subscription, d.id::bigint, was_delayed, task ->> 'key', d.id::bigint % 3 * 0.01);
	IF d.attempt = 1 AND d.id::bigint % 50 = 1 THEN
		RETURN ruststream.retry();
	ELSIF d.attempt = 1 AND d.id::bigint % 50 = 2 THEN
		RAISE 'the first attempt fails';
	ELSIF d.attempt = 1 AND d.id::bigint % 200 = 3 THEN
		PERFORM pg_sleep(0.25);	-- longer than the timeout
	-- A snoozed task would lose its place in a FIFO group.
	ELSIF d.id::bigint % 50 = 4 AND d.subscription NOT LIKE '%FIFO%' AND random() < 0.7 THEN
		RETURN ruststream.snooze('20 ms');
	ELSIF d.id::bigint % 50 = 5 AND d.subscription LIKE '%dead letters' THEN
		RETURN ruststream.dead_letter();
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
			WHERE (SELECT count(*) < 40 FROM %1$I WHERE processed_at IS NULL AND id > (SELECT max(id) - 400 FROM published WHERE queue = %1$L))
			RETURNING id)
		INSERT INTO published SELECT %1$L, id FROM task
	$query$, queue, coalesce(key_column, 'priority'), CASE WHEN key_column IS NULL THEN '0' ELSE 'key' END,
		CASE WHEN key_column IS NULL THEN 'NULL' ELSE $key$'key ' || (random() * 9)::int$key$ END);
END $$;

-- The handler of a schedule.
CREATE FUNCTION note_time(at timestamptz) RETURNS void LANGUAGE sql AS $$
	SELECT leave_effect('schedule', extract(epoch FROM at)::bigint, false, 'schedule');
$$;

-- For on_change: the number of articles in each category.
CREATE TABLE article (id int PRIMARY KEY, category_id int NOT NULL, author_id int NOT NULL);
CREATE INDEX ON article (category_id);
CREATE INDEX ON article (author_id);
CREATE TABLE category_size (category_id int PRIMARY KEY, articles bigint);
CREATE VIEW category_size_view AS SELECT category_id, count(*) AS articles FROM article GROUP BY category_id;

CREATE FUNCTION count_articles(changed_id int) RETURNS void LANGUAGE sql AS $$
	DELETE FROM category_size WHERE category_id = changed_id;
	INSERT INTO category_size SELECT * FROM category_size_view WHERE category_id = changed_id;
$$;

-- For derive: a join, and a rollup of that derived table.
CREATE TABLE author (id int PRIMARY KEY, name text);
CREATE VIEW byline_view AS SELECT r.id, r.category_id, a.name FROM article AS r JOIN author AS a ON a.id = r.author_id;
CREATE TABLE byline (id int PRIMARY KEY, category_id int NOT NULL, name text);
CREATE INDEX ON byline (category_id);
CREATE VIEW category_authors_view AS SELECT category_id, string_agg(name, ', ' ORDER BY name) AS names FROM byline GROUP BY category_id;
CREATE TABLE category_authors (category_id int PRIMARY KEY, names text);

-- Also a materialized view, which has no triggers.  Its index makes each run linger between the heap and the index entries.
CREATE VIEW author_category_view AS SELECT a.id, a.name, max(r.category_id) FROM author AS a JOIN article AS r ON r.author_id = a.id GROUP BY a.id;
CREATE MATERIALIZED VIEW author_category AS TABLE author_category_view;
CREATE FUNCTION slowly(name text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT name FROM pg_sleep(0.001)';
CREATE INDEX ON author_category (slowly(name));

-- Also a ledger with deltas.  A lost or repeated delta stays in its account, however many changes follow.
CREATE TABLE posting (transfer bigint NOT NULL, account_id int NOT NULL, amount numeric NOT NULL);
CREATE INDEX ON posting (transfer);
CREATE VIEW balance_view AS SELECT account_id, count(*) AS postings, sum(amount) AS total FROM posting GROUP BY account_id;
CREATE TABLE balance (account_id int PRIMARY KEY, postings bigint, total numeric);
CREATE TABLE imbalance (total numeric);

-- Add a transfer, move an earlier one to other accounts, and sometimes cancel one.  The balances must always sum to zero.
CREATE FUNCTION transfer() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	last bigint := (SELECT coalesce(max(transfer), 0) FROM posting);
	amount numeric := round(random()::numeric * 1000, (random() * 3)::int);
BEGIN
	INSERT INTO posting (transfer, account_id, amount)
	VALUES (last + 1, random() * 19, amount), (last + 1, random() * 19, -amount);
	UPDATE posting SET account_id = random() * 19 WHERE transfer = last - 1;
	DELETE FROM posting WHERE transfer = last - 2 AND last % 3 = 0;
	INSERT INTO imbalance (total) SELECT sum(total) FROM balance HAVING sum(total) <> 0;
END $$;

-- Keep a run open after it has written, so that kills hit it.  The log shows how often they did.
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	RAISE LOG 'a run lingers';
	PERFORM pg_sleep(0.01);
	RAISE LOG 'a run goes on';
	RETURN NULL;
END $$;
CREATE TRIGGER linger AFTER INSERT ON byline EXECUTE FUNCTION linger();
CREATE TRIGGER linger AFTER INSERT ON category_authors EXECUTE FUNCTION linger();
CREATE TRIGGER linger AFTER UPDATE ON balance EXECUTE FUNCTION linger();

-- Insert, move and delete articles, and rename authors.  If a change were lost, a later change of the same key
-- would repair the result and hide the loss.  So each article has its own category and author, and is
-- changed only once after its insertion.
CREATE FUNCTION change_articles() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	last int := (SELECT coalesce(max(id), 0) FROM article);
BEGIN
	INSERT INTO author SELECT id, 'author ' || id FROM generate_series(last + 1, last + 4) AS id;
	INSERT INTO article SELECT id, id, id FROM generate_series(last + 1, last + 4) AS id;
	UPDATE article SET category_id = -category_id WHERE id = last - 1;
	DELETE FROM article WHERE id = last - 2;
	UPDATE author SET name = upper(name) WHERE id = last - 3;
END $$;
