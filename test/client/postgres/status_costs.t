# With many queues, status stays cheap on PostgreSQL: it counts only the named queue, and compiles nothing with JIT.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must);
use ServeTest;
use Test::More;

my $QUEUES = 5;

# Run status, and return the plan of its query, which auto_explain has written to the server's log.
sub plan_of_status
{
	my ($database, @arguments) = @_;
	local $ENV{PGOPTIONS} = join ' ',
	  map { "-c $_" }
	  qw(jit=on session_preload_libraries=auto_explain auto_explain.log_min_duration=0 auto_explain.log_analyze=on
	  auto_explain.log_settings=on);
	my $start = -s server()->{log};

	must('status', server()->url($database), @arguments);
	open(my $log, '<', server()->{log}) or die "log: $!\n";
	seek $log, $start, 0;
	my $text = join '', readline $log;
	close $log;
	return $text =~ /(full_status.*)/s ? $1 : die "no plan: $text\n";
}

server()->sql('postgres', 'CREATE DATABASE plain OWNER app');
must('install', server()->url('plain') =~ s/postgres@/app@/r);
server()->sql('plain', 'CREATE SCHEMA app AUTHORIZATION app');

for my $database (has_extension() ? 'postgres' : (), 'plain')
{
	server()->sql(
		"dbname=$database user=app",
		"SELECT ruststream.subscribe('s' || n, ruststream.create_queue('q' || n), NULL)"
		  . " FROM generate_series(1, $QUEUES) AS n");

	my $plan = plan_of_status($database);
	like($plan, qr/Function Scan on depth .* loops=$QUEUES\)/, "$database: status counts each queue once");
	like($plan, qr/Settings: .*jit = 'off'/, '.. without JIT');
	like(plan_of_status($database, 's2'), qr/Function Scan on depth .* loops=1\)/, '.. or only the named one');
}

done_testing();
