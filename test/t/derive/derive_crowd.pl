# Cheap views that are busy together wait to share changes.  The core's test "pacing" has the limits.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# With this limit, any two views that have changes in the same second are crowded.
my $node =
  new_node('derive_crowd', views => 1, conf => "client_min_messages = error\nruststream_derive.load_limit = 0");
need_failpoints($node);

# write_and_look changes the source, and returns true if the target's last run has begun the cooldown of a crowd.
$node->safe_psql('postgres', <<'SQL');
CREATE TABLE item (id int PRIMARY KEY, price int);
INSERT INTO item VALUES (1, 0);
CREATE VIEW gross AS SELECT id, 2 * price AS price FROM item;
SELECT ruststream.derive('first', 'gross'), ruststream.derive('second', 'gross'),
	ruststream.derive('urgent', 'gross', target_lag => '0'), ruststream.derive('relaxed', 'gross', target_lag => '10 ms');
CALL ruststream.wait_for(timeout => '3 min');
CREATE FUNCTION write_and_look(target text) RETURNS boolean LANGUAGE sql AS $$
	UPDATE item SET price = price + 1;
	SELECT live_cooldown - consumed_at BETWEEN '100 ms' AND '101 ms'
	FROM ruststream_internal.progress WHERE subscription_id = ruststream_internal.follower(target) $$;
SQL

wait_for($node, "SELECT write_and_look('$_')", "the $_ of two busy views waits for 100 ms") for qw(first second);
is($node->safe_psql('postgres', "SELECT write_and_look('$_')"), 'f', "the $_ view keeps its target_lag")
  for qw(urgent relaxed);
wait_for($node, 'SELECT NOT EXISTS (TABLE gross EXCEPT TABLE first)', 'the last change arrives without a further one');

# A run that begins a cooldown stores its progress.  So if that row is much older than the target, several runs have not.
$node->safe_psql('postgres', q{SELECT ruststream.unsubscribe('second')});
wait_for(
	$node, q{UPDATE item SET price = price + 1;
	SELECT age(f.xmin) < age(p.xmin) - 20 FROM first AS f, ruststream_internal.progress AS p
	WHERE p.subscription_id = ruststream_internal.follower('first')},
	'a single view stops waiting, even beside views with a target_lag');

done_testing();
