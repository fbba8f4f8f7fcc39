# After a restore, the nodes do not draw the ids of the restored tasks again.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my @servers = new_cluster();
my ($coordinator) = @servers;
my $insert = q{INSERT INTO jobs (tenant, payload) SELECT generate_series(1, 5), '1'};
my @distribute = (
	'SET citus.enable_unsafe_triggers = on',
	q{SELECT create_distributed_table('effect', 'tenant')},
	q{SELECT create_distributed_table('jobs', 'tenant', colocate_with => 'effect')});

ask('CREATE TABLE effect (tenant int)',
	$distribute[1], q{SELECT ruststream.create_queue('jobs', colocate_with => 'effect')});
sql($_, $insert) for @servers;
my @definitions = split /;\n/, ask('SELECT * FROM ruststream.definitions()');
my ($dump) = run_command([ 'pg_dump', $coordinator->connstr('postgres') ]);

$coordinator->safe_psql('postgres', $_) for 'DROP TABLE jobs, effect', 'DROP EXTENSION ruststream CASCADE';
$coordinator->psql('postgres', $dump, on_error_stop => 0);
is(ask('SELECT count(*) FROM jobs'), 15, 'the dump has the tasks of all servers');

like(
	error_of($coordinator, 'BEGIN', 'SET LOCAL citus.multi_shard_modify_mode = sequential', @distribute, @definitions),
	qr/^55000 .*could not advance sequence.*Commit create_distributed_table/s,
	'attach_queue refuses if it cannot reach the sequences');
ask(@distribute, @definitions);
is(error_of($_, $insert), '', 'an insert succeeds on ' . $_->name) for @servers;
is(ask('SELECT count(*), count(DISTINCT id) FROM jobs'), '30|30', 'no id repeats');

done_testing();
