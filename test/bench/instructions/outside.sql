-- The queues of "outside".  The table "claimed" has the first :tasks tasks of each subscription.
SELECT ruststream.subscribe('task', ruststream.create_queue('task', form => 'lease'), NULL, lease => '1 h');
INSERT INTO task (payload) SELECT jsonb_build_object('amount', i) FROM generate_series(1, 5000) AS i;

SELECT ruststream.create_queue('other', form => 'lease', groups => true);
SELECT ruststream.subscribe('other_' || i, 'other', NULL, lease => '1 h') FROM generate_series(1, :others) AS i;
INSERT INTO other (group_name, payload) SELECT 'other_' || i, '1' FROM generate_series(1, :others) AS i;

CREATE TABLE claimed AS SELECT s.name AS subscription, c.id, c.lease
FROM ruststream.subscriptions AS s, ruststream.claim(s.name, :tasks) AS c;
VACUUM ANALYZE task;
