/*
 * Counters: count the members of each group, without a lock that writers wait for.
 *
 * A trigger that adds 1 to a counter makes all writers of a group wait for each
 * other.  Here the function counts again after the commit.  Several changes of one
 * group share a run.
 */
CREATE TABLE member (member_id bigint PRIMARY KEY, team text NOT NULL);
CREATE INDEX ON member (team);
CREATE TABLE team_size (team text PRIMARY KEY, members bigint NOT NULL);

CREATE FUNCTION count_members(changed_team text) RETURNS void LANGUAGE sql AS $$
    INSERT INTO team_size SELECT changed_team, count(*) FROM member WHERE team = changed_team
    ON CONFLICT (team) DO UPDATE SET members = excluded.members
$$;

-- The key decides what is counted.  If a member moves, both teams are counted.
SELECT ruststream.on_change('member', 'count_members', key => '{team}');

INSERT INTO member SELECT number, CASE WHEN number % 3 = 0 THEN 'red' ELSE 'blue' END FROM generate_series(1, 99) AS number;
UPDATE member SET team = 'red' WHERE member_id = 1;
DELETE FROM member WHERE member_id = 2;

CALL ruststream.wait_for('count_members');
SELECT * FROM team_size ORDER BY team;
--  team | members
-- ------+---------
--  blue |      64
--  red  |      34
