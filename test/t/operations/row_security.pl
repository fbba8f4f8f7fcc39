# Under row-level security, status counts the tasks if the owner sees all of them.  Otherwise the state is unknown, and
# wait_for refuses.  A monitor never makes a policy run.  All of this holds in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('row_security', extension => 0, conf => "ruststream.workers = off\nlog_statement = none");
my ($edition, $migrator);

sql_connects_to($node, database => \$edition, role => 'app', setup => 'SET client_min_messages = error');
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE staff;
CREATE ROLE app LOGIN IN ROLE staff;
CREATE ROLE migrator LOGIN IN ROLE app;
CREATE ROLE web;
CREATE ROLE monitor LOGIN IN ROLE pg_monitor;
CREATE DATABASE extension OWNER app;
CREATE DATABASE plain OWNER app;
SQL
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');

my $status = q{SELECT state, healthy, ready, dead, explanation FROM ruststream.status WHERE subscription = 'job'};
my $counted = qr/^unserved\|f\|2\|1\|/;
my $hidden = qr/^unknown\|f\|\|\|not counted: .* role app: .*USING \(true\) on public\.job/;
my $of_tenant = q{USING (partition_key = current_setting('app.tenant', true))};

# Each case has a name, the result for a member of the owner, and policies.  In the plain edition, a monitor gets no
# counts in the cases with "has code", because its query would plan or run a policy.
my @cases = (
	[ 'an open policy', $counted, 'TO app USING (true)' ],
	[ 'an inherited one', $counted, 'TO staff USING (true)' ],
	[ 'one for reading', $counted, 'FOR SELECT USING (true)' ],
	[ 'one that tests the role', $counted, q{USING (current_user = 'app')} ],
	[ "the tenants' policy too", $counted, 'TO app USING (true)', $of_tenant ],
	[ 'a restriction of another role', $counted, 'USING (true)', 'AS RESTRICTIVE TO web USING (probe())' ],
	[ 'a restriction of writes', $counted, 'USING (true)', 'AS RESTRICTIVE WITH CHECK (probe())' ],
	[ 'a second policy that has code', $counted, 'USING (probe())', 'USING (true)', 'USING (probe())' ],
	[
		'a built-in function that has code',
		$counted,
		q{USING (current_user = 'app')},
		q{USING (query_to_xml('SELECT public.probe()', true, true, '') IS NULL)}
	],
	[ 'no policy', $hidden ],
	[ "only the tenants' policy", $hidden, $of_tenant ],
	[ 'a policy that hides one task', $hidden, 'USING (id > 1)' ],
	[ 'a function as policy', $hidden, 'USING (probe())' ],
	[ 'the policy of another role', $hidden, 'TO web USING (true)', q{USING (current_user = 'web')} ],
	[ 'a policy for updates', $hidden, 'FOR UPDATE USING (true)', 'WITH CHECK (true)' ],
	[ 'a restriction', $hidden, 'USING (true)', "AS RESTRICTIVE $of_tenant" ],
	[ 'only a restriction', $hidden, 'AS RESTRICTIVE USING (true)' ]);

# Replace the policies of the queue.
sub set_policies
{
	my (@policies) = @_;

	return ask(
		$migrator,
		(map { "DROP POLICY IF EXISTS p$_ ON job" } 0 .. 2),
		map { "CREATE POLICY p$_ ON job $policies[$_]" } 0 .. $#policies);
}

# Return the error of a wait that would otherwise outlast the test.
sub refusal
{
	return (
		$node->psql(
			$edition, q{CALL ruststream.wait_for('job', '1 day')},
			extra_params => [ '-U', 'app' ],
			timeout => $PostgreSQL::Test::Utils::timeout_default))[2];
}

for (qw(extension plain))
{
	$edition = $_;
	sql(slurp_file(plain_script()) . join '',
		slurp_file(source_dir() . '/docs/editions/plain-sql.md') =~ /^(GRANT [^;]* monitor;)/mg)
	  if $edition eq 'plain';
	sql(<<'SQL');
CREATE FUNCTION probe() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
	RAISE LOG 'a policy runs for %', session_user;
	RETURN true;
END $$;
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE TABLE member (tenant text);
SELECT ruststream.subscribe('job', ruststream.create_queue('job', 'lease', partition_key => true), NULL);
SELECT ruststream.schedule('yearly', '@yearly', command => 'SELECT');
INSERT INTO job (partition_key, retry_after, published_at) SELECT unnest('{a, b}'::text[]), '2001-01-01', '2001-01-01';
INSERT INTO job (processed_at, outcome) VALUES (now(), 'dead');
SQL
	$node->safe_psql($edition, <<'SQL');
ALTER TABLE job OWNER TO migrator, ENABLE ROW LEVEL SECURITY;
GRANT SELECT, UPDATE, DELETE ON job TO app;
SQL

	(my $owner, my $monitor, $migrator) = map { $node->open_session($edition, $_) } qw(app monitor migrator);
	ask($migrator, 'SET client_min_messages = error');
	my $offset = -s $node->logfile;
	for my $case (@cases)
	{
		my ($name, $expected, @policies) = @$case;

		set_policies(@policies);
		like(ask($owner, $status), $expected, "$edition, $name: the owner's status");
		$expected = qr/^unknown\|f\|\|\|.*ask as a member of role app/ if $edition eq 'plain' && $name =~ /has code/;
		like(ask($monitor, 'TABLE ruststream.stat_queue', $status), $expected, "$edition, $name: a monitor's status");
	}
	unlike(slurp_file($node->logfile, $offset), qr/a policy runs for monitor/,
		"$edition: no policy runs for a monitor");
	is(sql(q{SELECT waiting FROM ruststream.status WHERE subscription = 'yearly'}, role => 'monitor'),
		1, "$edition: it still counts a schedule");

	set_policies($of_tenant);
	like(sql("SET app.tenant = 'a'; $status"), $hidden, "$edition: the session's tenant does not change the state");
	like(refusal(), qr/cannot count the tasks of subscription "job": .*USING \(true\)/, "$edition: wait_for refuses");
	$node->safe_psql($edition, 'ALTER ROLE app BYPASSRLS');
	like(ask($monitor, $status), $counted, "$edition: an owner with BYPASSRLS needs no policy");
	$node->safe_psql($edition, 'ALTER ROLE app NOBYPASSRLS');

	set_policies('USING (true)', 'AS RESTRICTIVE USING (partition_key IN (TABLE member))');
	ask($owner, 'BEGIN; LOCK member');
	like(ask($monitor, $status), $hidden, "$edition: status does not wait for the table of a policy");
	ask($owner, 'COMMIT');

	set_policies('TO app USING (true)', $of_tenant);
	like(sql("SET row_security = off; $status"), $counted, "$edition: the caller's row_security does not matter");
	sql(q{SELECT ruststream.subscribe('job', 'job', 'handle', workers => 0)});
	sql(q{CALL ruststream.drain('job'); CALL ruststream.wait_for('job')});
	like(sql($status), qr/^no_workers\|t\|0\|1\|/, "$edition: with an open policy, wait_for returns");
	set_policies($of_tenant);
	like(refusal(), qr/cannot count the tasks/, "$edition: without one, it refuses in other states too");

	sql(q{SELECT ruststream.unsubscribe('job')});
	sql('ALTER TABLE job FORCE ROW LEVEL SECURITY', role => 'migrator');
	my $census = q{SELECT dead, capped FROM ruststream.stat_queue WHERE queue = 'job'::regclass};
	is(sql($census, role => 'migrator'), '|t', "$edition: without a subscription, hidden tasks are not counted as 0");
	set_policies('USING (true)');
	is(sql($census, role => 'monitor'), '1|f', "$edition: .. and visible ones are counted");
}

done_testing();
