# Subscriptions survive migrations that move and replace their handlers, and dumps that exclude another queue.
# create_queue reviews default privileges, and a restored queue is closed again.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use DBD::Pg qw(:async);
use Test::More;

my $node = new_node('migrating', extension => 0, conf => "log_statement = none\nruststream.workers = off");
my $session;

# Run each script in a transaction.  Return the rows of the last statement, or the error.
sub sql
{
	return eval {
		(map { RuststreamNode::rows_of($session, $_) } @_)[-1];
	} // $@;
}

sub run
{
	RuststreamNode::rows_of($session, $_) foreach @_;
	return;
}

sub messages_of
{
	my $messages = '';
	local $SIG{__WARN__} = sub { $messages .= shift };

	$session->do(shift);
	return $messages;
}

# Return the definition of a handler that records the name under which it was created.
sub handler
{
	my ($name, $type) = (@_, 'jsonb');

	return "CREATE FUNCTION $name($type) RETURNS void LANGUAGE sql AS \$\$INSERT INTO effect VALUES ('$name')\$\$;";
}

# Deliver a task, and return the name that its handler has recorded.
sub deliver
{
	my ($name) = @_;

	return sql(
		'DELETE FROM effect',
		"SELECT ruststream.publish(queue, '1') FROM ruststream.subscriptions WHERE name = '$name'",
		"CALL ruststream.drain('$name')",
		'SELECT DISTINCT * FROM effect');
}

sub defined_handler
{
	return (sql('SELECT ruststream.definitions()') =~ /^SELECT .*name => '$_[0]'.*handler => '(.*?)\(/m)[0];
}

# Restore a dump into a new database, and connect to it.  Return the messages of the restore.
sub restore
{
	my ($source, $copy, $options) = @_;

	$node->safe_psql('postgres', "CREATE DATABASE $copy OWNER app");
	$node->run_log([ 'sh', '-c', "pg_dump $options $source | psql -Xq $copy" ], '2>', \my $messages);
	$session = $node->open_session($copy, 'app');
	return $messages;
}

# Return the privileges of the role anon on a table and its columns, or "all".
sub grants_on
{
	return sql(<<"SQL") =~ s/.*TRUNCATE.*/all/r;
SELECT concat(string_agg(g.privilege_type || o.label, ', ' ORDER BY g.privilege_type, o.label))
FROM (SELECT relacl, '' FROM pg_class WHERE oid = '$_[0]'::regclass UNION ALL
	SELECT attacl, ' (' || attname || ')' FROM pg_attribute WHERE attrelid = '$_[0]'::regclass) AS o (acl, label),
	aclexplode(o.acl) AS g
WHERE g.grantee = 'anon'::regrole
SQL
}

# Restore queues into a database whose default privileges serve a gateway, as a provider's do.
sub check_restored_grants
{
	my ($edition) = @_;
	my @queues = qw(by_name subscribed created attached idle published guarded);

	run((map { "SELECT ruststream.create_queue('$_')" } @queues), <<'SQL');
SELECT ruststream.subscribe(name, name::regclass, NULL) FROM unnest('{by_name, subscribed}'::text[]) AS name;
GRANT INSERT, SELECT (id), UPDATE (priority) ON published TO anon;
ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
GRANT SELECT, INSERT ON guarded TO anon;
CREATE POLICY tenant ON guarded TO anon USING (priority = 1);
CREATE TABLE own (LIKE idle INCLUDING ALL);
SELECT ruststream.attach_queue('own', 'id', processed_at_column => 'processed_at');
GRANT ALL ON idle TO anon;
SQL
	run('SELECT ruststream.resume()', q{SELECT ruststream.create_queue('idle')});
	is(grants_on('idle'), 'all', "$edition: the original database keeps a grant of all privileges");
	run('REVOKE ALL ON idle FROM anon');

	my $copy = "${edition}_served";
	$node->safe_psql('postgres', "CREATE DATABASE $copy OWNER app");
	$node->safe_psql($copy, "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON $_ TO anon, team")
	  foreach qw(TABLES SEQUENCES);
	$node->run_log([ 'sh', '-c', "pg_dump $edition | psql -Xq $copy" ]);
	run(q{SELECT ruststream.unsubscribe('by_name'), ruststream.unsubscribe('subscribed')},
		'DROP TABLE ' . join(', ', @queues, 'own') . ' CASCADE');
	$session = $node->open_session($copy, 'app');
	is(grants_on('idle'), 'all', "$edition: a restore opens a queue");

	foreach my $step (
		[ by_name => q{resume('by_name')} ],
		[ subscribed => q{subscribe('subscribed', 'subscribed', NULL)} ],
		[ created => q{create_queue('created')} ],
		[ attached => q{attach_queue('attached', 'id', processed_at_column => 'processed_at')} ],
		[ idle => 'resume()' ])
	{
		my ($queue, $call) = @$step;
		like(
			messages_of("SELECT ruststream.$call"),
			qr/revoked .* anon on restored queue public.$queue$/m,
			"$edition: $call reports the revoke");
		is(grants_on($queue), '', "$edition: .. and has closed the queue");
	}
	is( sql(q{SELECT has_sequence_privilege('anon', 'idle_id_seq', 'UPDATE'), has_table_privilege('team', 'idle', 'SELECT')}
		),
		'f|t',
		"$edition: the sequence is closed too, and an ordinary role keeps its privileges");
	is(grants_on('published'), 'INSERT, SELECT (id), UPDATE (priority)', "$edition: a publisher keeps its grants");
	is(grants_on('guarded'), 'INSERT, SELECT', "$edition: so does a role that a policy names");
	is(grants_on('own'), 'all', "$edition: the application's own table keeps all grants");
	run('GRANT ALL ON by_name, created, idle TO anon',
		'SELECT ruststream.resume()',
		q{SELECT ruststream.create_queue('created')});
	is(grants_on($_), 'all', "$edition: a later grant on $_ is deliberate") foreach qw(by_name created idle);

	$node->safe_psql($copy, 'REVOKE ALL ON FUNCTION pg_control_system FROM PUBLIC');
	run(q{SELECT ruststream.create_queue('by_name'), ruststream.subscribe('by_name', 'by_name', NULL)},
		'SELECT ruststream.resume()');
	is(grants_on('by_name'), 'all', "$edition: a server that hides its identifier is no copy");
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE stranger LOGIN; CREATE ROLE "A reader"');
$node->safe_psql('postgres', 'CREATE ROLE anon; CREATE ROLE gateway LOGIN NOINHERIT IN ROLE anon; CREATE ROLE team');
$node->safe_psql('postgres', "CREATE DATABASE $_ OWNER app") foreach qw(extension plain);
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');
$session = $node->open_session('plain', 'app');
run(slurp_file(plain_script()));

foreach my $edition (qw(extension plain))
{
	my $stranger = $node->open_session($edition, 'stranger');
	$session = $node->open_session($edition, 'app');

	# ------------------------------------------------------- default privileges

	run(<<'SQL');
CREATE SCHEMA open;
ALTER DEFAULT PRIVILEGES IN SCHEMA open GRANT INSERT, UPDATE ON TABLES TO PUBLIC;
ALTER DEFAULT PRIVILEGES IN SCHEMA open GRANT SELECT ON TABLES TO "A reader";
ALTER DEFAULT PRIVILEGES IN SCHEMA open GRANT REFERENCES ON TABLES TO stranger;
SQL
	my $notice = messages_of(q{SELECT ruststream.create_queue('open.mail')});
	like($notice, qr/^NOTICE: .*open.mail: "A reader", PUBLIC$/m, "$edition: create_queue names readers and writers");
	is(messages_of(q{SELECT ruststream.create_queue('open.mail')}), '', "$edition: a repeated call is silent");
	is(messages_of(q{SELECT ruststream.create_queue('jobs')}), '', "$edition: so is a call for a private table");
	is(sql($notice =~ /Run (.*), unless/, q{SELECT has_table_privilege('A reader', 'open.mail', 'SELECT, INSERT')}),
		'f', "$edition: the hint closes the queue");

	run(map { "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON $_ TO anon, team" } qw(TABLES SEQUENCES));
	like(
		messages_of(q{SELECT ruststream.create_queue('served')}),
		qr/write queue public.served: team\n.*revoked .* public.served: anon\n/s,
		"$edition: in public, only the roles of a gateway lose their default privileges");
	my $access = q{SELECT has_table_privilege('anon', 'served', 'SELECT, INSERT, DELETE'),
		has_sequence_privilege('anon', 'served_id_seq', 'UPDATE'), has_table_privilege('team', 'served', 'INSERT')};
	is(sql($access), 'f|f|t', "$edition: so a provider's anonymous role cannot use the queue");
	is(sql('GRANT INSERT ON served TO anon', q{SELECT ruststream.create_queue('served')}, $access),
		't|f|t', "$edition: a repeated call keeps a deliberate grant");
	run('DROP TABLE served',
		map { "ALTER DEFAULT PRIVILEGES IN SCHEMA public REVOKE ALL ON $_ FROM anon, team" } qw(TABLES SEQUENCES));
	check_restored_grants($edition);
	$session = $node->open_session($edition, 'app');

	# --------------------------------------------------------- dropped handlers

	run('CREATE TABLE effect (handler text); CREATE SCHEMA a; GRANT ALL ON SCHEMA a TO stranger',
		handler('public.handle'),
		q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle')},
		'ALTER FUNCTION handle SET SCHEMA a');
	is(deliver('jobs'), 'public.handle', "$edition: a moved handler runs");
	run('DROP FUNCTION a.handle');
	$stranger->do(handler('a.handle') . 'ALTER FUNCTION a.handle COST 1');
	like(
		deliver('jobs'),
		qr/"stranger" cannot replace the dropped handler a.handle/,
		"$edition: its last name gives a stranger nothing");
	is(defined_handler('jobs'), undef, "$edition: nor does definitions() accept that function");

	run('DROP FUNCTION a.handle', handler('a.handle'));
	is(sql(q{SELECT state = 'broken' FROM ruststream.status}), 'f', "$edition: status accepts the owner's function");
	is(defined_handler('jobs'), 'a.handle', "$edition: definitions() names it");
	is(deliver('jobs'), 'a.handle', "$edition: the successor runs under the last name");

	run('ALTER SCHEMA a RENAME TO b');
	is(deliver('jobs'), 'a.handle', "$edition: a successor can move too");
	run('DROP FUNCTION b.handle', handler('b.handle'));
	is(deliver('jobs'), 'b.handle', "$edition: and can then be created again");
	run('DROP FUNCTION b.handle;' . handler('b.handle') . handler('public.handle'));
	is(defined_handler('jobs'), 'public.handle', "$edition: definitions() prefers the registered name");
	is(deliver('jobs'), 'public.handle', "$edition: so do deliveries");

	# Neither the schema nor the type of the registered signature remains.
	run(q{CREATE SCHEMA c; SELECT ruststream.create_queue('c.rows')},
		handler('c.take', 'c.rows'),
		q{SELECT ruststream.subscribe('rows', 'c.rows', 'c.take')},
		'ALTER SCHEMA c RENAME TO d');
	is(deliver('rows'), 'c.take', "$edition: a handler moves with its queue");
	run('DROP FUNCTION d.take', handler('d.take', 'd.rows'));
	is(deliver('rows'), 'd.take', "$edition: its successor takes the moved row type");

	# ------------------------------------------------------------ partial dumps

	# No worker sees that two queues swap their names.
	run(<<'SQL');
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.schedule('tick', '@yearly', 'tick'), ruststream.pause('tick');
SELECT ruststream.subscribe('deleted', 'open.mail', NULL), ruststream.unsubscribe('deleted');
SELECT ruststream.subscribe('mail', 'open.mail', NULL), ruststream.create_queue('unread', retention => '7 days');
ALTER TABLE jobs RENAME TO swapped;
ALTER TABLE unread RENAME TO jobs;
ALTER TABLE swapped RENAME TO unread;
SQL
	my @definitions = split /\n/, sql('SELECT ruststream.definitions()');
	my $messages = restore($edition, "${edition}_schema", '-N open') . messages_of('SELECT ruststream.resume()');
	is( join(', ', $messages =~ /WARNING: +(.*) was not res/g),
		'queue open.mail, subscription "mail"',
		"$edition: a dump without a schema loses only that queue, with warnings");
	is( sql('SELECT ruststream.definitions()'),
		join("\n", grep { !/open.mail/ } @definitions),
		"$edition: the others keep their tables, handlers, settings and pauses");
	is(deliver('jobs') . ' ' . deliver('rows'), 'public.handle d.take', "$edition: they deliver");
	is(messages_of('SELECT ruststream.resume()'), '', "$edition: the warnings come once");

	# The restore finds an unrelated table with a queue's name.  Its columns and indexes would do for a queue.
	$node->safe_psql('postgres', "CREATE DATABASE ${edition}_occupied OWNER app");
	$session = $node->open_session("${edition}_occupied", 'app');
	run('CREATE TABLE invoice (id int PRIMARY KEY, payload jsonb)', q{INSERT INTO invoice VALUES (1, '100')});
	$session = $node->open_session($edition, 'app');
	my $attach =
	  q{SELECT ruststream.attach_queue('invoice', 'id', payload_column => 'payload', delete_finished => true)};
	run('CREATE TABLE invoice (id int PRIMARY KEY, payload jsonb, recipient text)',
		$attach, q{SELECT ruststream.subscribe('invoice', 'invoice', 'handle')});
	$node->run_log([ 'sh', '-c', "pg_dump $edition | psql -Xq ${edition}_occupied" ], '2>', \$messages);
	$session = $node->open_session("${edition}_occupied", 'app');
	like(
		$messages . messages_of('SELECT ruststream.resume()'),
		qr/WARNING: +subscription "invoice" was not res.* the dumped one/,
		"$edition: a restore does not adopt an unrelated table");
	is(sql(q{CALL ruststream.work('0 s')}, 'TABLE invoice'), '1|100', "$edition: that table keeps its rows");
	is(deliver('jobs'), 'public.handle', "$edition: the other queues deliver");

	$session = $node->open_session($edition, 'app');
	$node->run_log([ qw(pg_dump --clean -t invoice), $edition ], '>', \my $dump);
	$messages = ($node->psql($edition, $dump))[2];
	like(
		$messages . sql(q{SELECT state FROM ruststream.status WHERE subscription = 'invoice'}),
		$edition eq 'plain' ? qr/\Abroken\z/ : qr/WARNING: +subscription "invoice" was deleted/,
		"$edition: restoring one table with --clean does not lose its subscription in silence");
	run($attach);

	restore("${edition}_schema", "${edition}_table", '-T jobs');
	$node->safe_psql("${edition}_table", 'ALTER TABLE d.rows OWNER TO stranger');
	run(q{SELECT ruststream.resume('jobs')});
	is(deliver('jobs'), 'public.handle', "$edition: a dump of the copy can exclude a queue without subscriptions");
}
like(
	sql(q{SELECT ruststream.publish('d.rows', '1')}),
	qr/is not a queue/,
	"plain: a stranger's table does not become a queue by its name");

# ------------------------------------------- races in the plain edition's generate()

# Stop a session before and after it reads the names of the queue, and after it has read those of the handler.
$session = $node->open_session('plain', 'app');
run(<<'SQL');
ALTER FUNCTION ruststream_internal.queue_parts RENAME TO real_queue_parts;
ALTER FUNCTION ruststream_internal.handler_parts RENAME TO real_handler_parts;
CREATE TABLE before_parts ();
CREATE TABLE after_parts ();
CREATE FUNCTION ruststream_internal.queue_parts(ruststream_internal.subscription, ruststream_internal.queue)
RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
	PERFORM FROM public.before_parts;
	RETURN ruststream_internal.real_queue_parts($1, $2);
END $$;
CREATE FUNCTION ruststream_internal.handler_parts(ruststream_internal.subscription, ruststream_internal.queue)
RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
DECLARE
	parts jsonb := ruststream_internal.real_handler_parts($1, $2);
BEGIN
	PERFORM FROM public.after_parts;
	RETURN parts;
END $$;
CREATE SCHEMA q;
CREATE SCHEMA h;
CREATE DOMAIN document AS jsonb;
SELECT ruststream.create_queue('q.raced', payload_type => 'document');
SQL
run(handler('h.raced', 'document'), q{SELECT ruststream.subscribe('raced', 'q.raced', 'h.raced', max_attempts => 1)});

my $generator = $node->open_session('plain', 'app');
my %gates = map { $_ => $node->open_session('plain', 'app') } qw(before_parts after_parts);
my $recreate = 'DROP FUNCTION h.raced;' . handler('h.raced', 'document');
foreach my $case (
	[ 'a handler is created again', 'SELECT', $recreate ],
	[ 'a handler is created again twice', $recreate, $recreate ],
	[ 'a handler gets its name back', 'ALTER FUNCTION h.raced RENAME TO x', 'ALTER FUNCTION h.x RENAME TO raced' ],
	[ "a handler's schema gets its name back", 'ALTER SCHEMA h RENAME TO x', 'ALTER SCHEMA x RENAME TO h' ],
	[ "a table's schema gets its name back", 'ALTER SCHEMA q RENAME TO x', 'ALTER SCHEMA x RENAME TO q' ],
	[ 'a table gets its name back', 'ALTER TABLE q.raced RENAME TO x', 'ALTER TABLE q.x RENAME TO raced' ],
	[ 'a column gets its name back', 'ALTER TABLE q.raced RENAME id TO x', 'ALTER TABLE q.raced RENAME x TO id' ],
	[ 'a type gets its name back', 'ALTER DOMAIN document RENAME TO x', 'ALTER DOMAIN x RENAME TO document' ],
	[ 'a type is renamed', 'SELECT', 'ALTER DOMAIN document RENAME TO letter' ])
{
	my ($name, @migrations) = @$case;

	$gates{$_}->do("BEGIN; LOCK $_") foreach keys %gates;
	$generator->do(q{SELECT ruststream.resume('raced')}, { pg_async => PG_ASYNC });
	foreach my $gate (@gates{qw(before_parts after_parts)})
	{
		wait_until($node, "SELECT $gate->{pg_pid} = ANY (pg_blocking_pids($generator->{pg_pid}))");
		$gate->do(shift(@migrations) . '; COMMIT');
	}
	$generator->pg_result;
	is(deliver('raced'), 'h.raced', "tasks run if $name while the functions are generated");
}

done_testing();
