# Run the example for Citus in docs/operations/scaling.md.  test/t/documentation/docs.pl skips it, because it is marked "plpgsql".
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my ($coordinator) = new_cluster();
my ($example) = slurp_file(source_dir() . '/docs/operations/scaling.md') =~ /^```plpgsql\n(.*?)^```$/ms;

$coordinator->safe_psql('postgres', $example, extra_params => [ '-U', 'app' ]);
wait_for($coordinator, 'SELECT * FROM accounts ORDER BY tenant', 'the example delivers its tasks', "1|10\n2|20");
is(sql($coordinator, q{SELECT two_phase FROM ruststream.stat_subscription}), 0, 'in one phase');

done_testing();
