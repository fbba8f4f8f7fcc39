/*
 * Counters: count the members of each group, without a lock that writers wait for.
 *
 * A trigger that adds 1 to a counter makes all writers of a group wait for each
 * other.  Here a worker counts again after the commit.  Several changes of one
 * group share a run.
 */
CREATE TABLE member (member_id bigint PRIMARY KEY, team text NOT NULL);
CREATE INDEX ON member (team);

CREATE VIEW team_count AS SELECT team, count(*) AS members FROM member GROUP BY team;
SELECT ruststream.derive('team_size', 'team_count', key => '{team}');

INSERT INTO member SELECT number, CASE WHEN number % 3 = 0 THEN 'red' ELSE 'blue' END FROM generate_series(1, 99) AS number;
UPDATE member SET team = 'red' WHERE member_id = 1;
DELETE FROM member WHERE member_id = 2;

CALL ruststream.wait_for('team_size');
SELECT * FROM team_size ORDER BY team;
--  team | members
-- ------+---------
--  blue |      64
--  red  |      34
