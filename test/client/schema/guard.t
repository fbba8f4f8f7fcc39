# The trigger that keeps a stale save() from running a finished task again.  documented.t runs the guides' recipes,
# and orms.t the rebuilds of Django and Alembic.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

my $REFUSED = qr/would run a finished task again\. Save only the changed columns.*reopen/;
my $LOST = qr/table "orders" has lost its trigger.*repeat the whole attach command/;
my @ROLES = qw(orders --id id --locked-until lease --outcome outcome --create-index --processed-at);
my ($url, $sql, $server);

sub attach { return join ' ', run('attach', $url, @ROLES, @_); }
sub status { return must('status', $_[0] // $url); }
sub drain { return must('work', $url, '--drain'); }

# Return the error of an UPDATE of the orders, or "accepted".
sub update
{
	my ($assignments) = @_;
	return eval { $sql->("UPDATE orders SET $assignments"); 'accepted' } // $@;
}

sub count_triggers
{
	return $sql->(
		$server
		? q{SELECT COUNT(*) FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = 'app'}
		: q{SELECT count(*) FROM sqlite_schema WHERE type = 'trigger'});
}

# Return SQL for the time that is some seconds from now, in UTC.
sub from_now
{
	my ($seconds) = @_;
	return "UTC_TIMESTAMP(6) + INTERVAL $seconds SECOND" if $server;
	return "strftime('%Y-%m-%d %H:%M:%f', 'now', '$seconds seconds')";
}

sub create_table
{
	my ($name) = @_;
	return $sql->("CREATE TABLE $name (id INT NOT NULL PRIMARY KEY, note TEXT, lease DATETIME, outcome VARCHAR(9),"
		  . " due DATETIME(6) NOT NULL DEFAULT '2001-01-01 00:00:00', done DATETIME(6))");
}

# Start again with one due order, in a table that is not attached.
sub new_orders
{
	$sql->('DELETE FROM ruststream_subscription; DELETE FROM ruststream_queue; DELETE FROM invoice');
	$sql->('DROP TABLE IF EXISTS orders; DROP TABLE IF EXISTS old');
	create_table('orders');
	return $sql->('INSERT INTO orders (id) VALUES (1)');
}

# Attach new orders with a guard, and finish the only task.
sub finished_order
{
	my (@options) = @_;

	new_orders();
	must('attach', $url, @ROLES, 'done', $server ? '--guard' : (), @options);
	must('subscribe', $url, qw(s orders --poll-interval 20ms --handler), 'INSERT INTO invoice VALUES (:id)');
	return drain();
}

sub stale_saves
{
	for my $options ([], [qw(--retry-after due)])
	{
		finished_order(@$options);
		like(update(q{note = 'gift', done = NULL, outcome = NULL, due = '2001-01-01 00:00:00'}),
			$REFUSED, "a stale save fails with a hint (@$options)");
		is(update(q{note = 'gift', done = done}), 'accepted', '.. but a fresh one does not');
		drain();
		is($sql->('SELECT COUNT(*) FROM invoice'), 1, '.. so the task runs once');

		$sql->(q{UPDATE orders SET outcome = 'dead'});
		like(update('done = NULL'), $REFUSED, '.. a dead task is guarded too');
		is(must('redrive', $url, 'orders'), "1\n", '.. redrive reopens it');
		drain();
		is($sql->('SELECT COUNT(*) FROM invoice'), 2, '.. and it runs again');
	}

	$sql->('UPDATE orders SET done = ' . from_now(-60) . ', due = ' . from_now(-120));
	if ($server)
	{
		# Django saves a new object with the default of the due time, because MySQL's INSERT has not returned the value.
		like(update('done = NULL, due = ' . from_now(0)), $REFUSED, 'the current time shows no intent');
		return;
	}
	like(update('done = NULL, due = ' . from_now(-90)), $REFUSED, "a time before the task's end shows no intent");
	like(update('done = NULL, due = ' . from_now(3600)), $REFUSED, '.. nor does a future one');
	is(update('done = NULL, due = ' . from_now(0)), 'accepted', '.. but the current time does');
	$sql->('UPDATE orders SET done = ' . from_now(-60));
	like(update('done = NULL, due = due'), $REFUSED, '.. unless it is unchanged');
	return;
}

sub choices
{
	new_orders();
	like(attach(qw(done --guard --no-guard)), qr/^2 .*cannot be combined/, 'the options exclude each other');
	like(
		join(' ', run('attach', $url, qw(orders --id id --locked-until lease --delete-finished --guard))),
		qr/^4 .*cannot guard.*Omit --guard/s,
		'deleted rows have no guard');
	if ($server)
	{
		like(
			attach('done'),
			qr/^4 .*needs --guard or --no-guard.*Give --guard for.*Give --no-guard if/s,
			'a new attach must choose');
		is($sql->('SELECT COUNT(*) FROM ruststream_queue'), 0, '.. and stores nothing');
	}
	for my $case ([ '--no-guard', 0 ], [ '--guard', 1 ], [ '--no-guard', 0 ], [ '--guard', 1 ])
	{
		my ($option, $triggers) = @$case;

		must('attach', $url, @ROLES, 'done', $option);
		is(count_triggers(), $triggers, "$option leaves $triggers triggers");
		must('attach', $url, @ROLES, 'done');
		must('install', $url);
		is(count_triggers(), $triggers, '.. also after a repeated attach and install');
	}
	must('attach', $url, qw(orders --id id --locked-until lease --delete-finished));
	is(count_triggers(), 0, 'a queue that begins to delete its rows loses the trigger');
	must('attach', $url, @ROLES, qw(done --guard));
	must('detach', $url, 'orders');
	is(count_triggers(), 0, 'detach drops the trigger');

	must('create-queue', $url, 'email');
	must('install', $url);
	is(count_triggers(), 0, 'a table of create-queue gets none');

	return;
}

# An earlier release has stored no choice, and its tables lack the column.
sub upgrade
{
	new_orders();
	must('attach', $url, @ROLES, qw(done --no-guard));
	$sql->('ALTER TABLE ruststream_queue DROP COLUMN guard; UPDATE ruststream_version SET version = 1');
	$sql->( q{INSERT INTO ruststream_queue (name, id_column, locked_until_column, processed_at_column)}
		  . q{ VALUES ('gone', 'id', 'lease', 'done')});
	is((run('publish', $url, 'gone'))[0], 3, 'publish reads a description before the upgrade');
	must('install', $url);
	$sql->('UPDATE orders SET done = ' . from_now(0));
	like(
		update('done = NULL'),
		$server ? qr/^accepted$/ : $REFUSED,
		'the upgrade adds the trigger only on SQLite, and skips a missing table');
	like(attach('done'), qr/^0 +$/, '.. and the stored attach still works');
	is(count_triggers(), $server ? 0 : 1, '.. without a change');
	return;
}

sub migrations
{
	finished_order(qw(--retry-after due));
	unlike(status(), $LOST, 'status accepts the trigger');
	$sql->('ALTER TABLE orders RENAME COLUMN done TO billed');
	like(attach(qw(billed --retry-after due)), qr/^0 /, 'attach follows a renamed column');
	like(update('billed = NULL'), $REFUSED, '.. and guards it');
	is(count_triggers(), 1, '.. with one trigger');

	for my $removal ('DROP TABLE orders', 'ALTER TABLE orders RENAME TO old')
	{
		finished_order();
		create_table('copy');
		$sql->("INSERT INTO copy SELECT * FROM orders; $removal; ALTER TABLE copy RENAME TO orders");
		# MySQL's workers need the indexes.
		$sql->('CREATE INDEX claims ON orders (done, id); CREATE INDEX ends ON orders (outcome, done)') if $server;
		like(status(), $LOST, "status reports the loss after a rebuild with $removal");
		if ($removal =~ /DROP/)
		{
			my $worker = start({}, 'work', $url);
			ok( eventually
				{
					$sql->('SELECT state, explanation FROM ruststream_status') =~ /^degraded.$LOST/
				},
				'.. and so does the view');
			kill 'TERM', $worker->{pid};
			finish($worker);
		}
		must('attach', $url, @ROLES, 'done');
		like(update('done = NULL'), $REFUSED, '.. attach restores the trigger');
		unlike(status(), $LOST, '.. which status notices');
	}
	return;
}

sub sqlite_only
{
	finished_order();
	is((run('install', "$url?mode=ro"))[0], 0, 'install accepts a guarded queue in a read-only database');

	finished_order(qw(--retry-after due));
	must('subscribe', $url, qw(s orders --handler), 'UPDATE orders SET done = NULL WHERE id = 1');
	$sql->('INSERT INTO orders (id) VALUES (2)');
	like((run('work', $url, '--drain'))[2], $REFUSED, "a handler's SQL is guarded too");

	finished_order(qw(--retry-after due));
	$sql->(<<'SQL');
CREATE TRIGGER again AFTER UPDATE OF done ON orders WHEN NEW.done IS NOT NULL BEGIN
	UPDATE orders SET done = NULL, outcome = NULL, due = datetime('now', '1 day') WHERE id = NEW.id;
END;
INSERT INTO orders (id) VALUES (2)
SQL
	drain();
	is($sql->(q{SELECT id FROM orders WHERE done IS NULL AND due > datetime('now', '1 hour')}),
		2, "a user's trigger can repeat a task that a worker finishes");
	return;
}

sub mysql_only
{
	my $attach = sub { join ' ', run('attach', $server->url($_[0]), @ROLES, 'done', @_[ 1 .. $#_ ]) };
	my $traces = q{SELECT COUNT(*) FROM ruststream_queue;
		SELECT COUNT(*) FROM information_schema.STATISTICS WHERE TABLE_NAME = 'orders' AND INDEX_NAME <> 'PRIMARY'};

	$sql->(<<'SQL');
CREATE USER plain, owner, no_index;
GRANT SELECT, INSERT, UPDATE, DELETE, INDEX ON app.* TO plain;
GRANT ALL ON app.* TO owner;
GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON app.* TO no_index
SQL
	new_orders();
	for my $user (qw(plain owner))
	{
		like(
			$attach->($user, '--guard'),
			qr/^4 .*could not create the trigger.*hint: .*TRIGGER.*SUPER.*--no-guard/s,
			"$user cannot create the trigger on a server with a binary log");
		is($sql->($traces), "0\n0", '.. and leaves neither a queue nor an index');
	}
	$sql->('SET GLOBAL log_bin_trust_function_creators = 1');
	like($attach->('no_index', '--guard'), qr/^1 .*command denied/s, 'a later step of attach fails');
	is(count_triggers(), 0, '.. and leaves no trigger');
	like($attach->('owner', '--guard'), qr/^0 /, "the hint's setting lets the owner create it");

	like($attach->('plain'), qr/^0 /, 'an account without TRIGGER can repeat attach');
	like($attach->('plain', '--no-guard'), qr/^4 .*could not drop the trigger/s, '.. but cannot drop the guard');
	like((run('detach', $server->url('plain'), 'orders'))[2], qr/could not drop the trigger/, '.. nor detach');
	is($sql->('SELECT guard FROM ruststream_queue'), 'on', '.. which changes nothing');
	must('subscribe', $url, qw(s orders --handler), 'INSERT INTO invoice VALUES (:id)');
	unlike(status($server->url('plain')), $LOST, '.. its status does not miss a hidden trigger');
	$sql->(
		'DROP TRIGGER ' . $sql->(q{SELECT TRIGGER_NAME FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = 'app'}));
	like(status($server->url('plain')), $LOST, '.. but reports a lost one');

	# Such an account tests for hidden foreign keys with statements that a trigger can disturb.
	finished_order();
	must('attach', $url, @ROLES, qw(done --retention 1ms));
	my $worker = start({}, 'work', $server->url('plain'));
	ok(eventually { $sql->('SELECT COUNT(*) FROM orders') == 0 }, 'an account without TRIGGER prunes a guarded table');
	kill 'TERM', $worker->{pid};
	finish($worker);

	finished_order(qw(--retry-after due));
	$sql->('ALTER TABLE orders RENAME COLUMN due TO later');
	like(update('done = NULL'), $REFUSED, 'the trigger does not depend on the column for retry_after');
	like($attach->('plain', qw(--retry-after later)), qr/^0 /, '.. so any account can attach its new name');
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	$sql->('CREATE TABLE invoice (id INT)');
	stale_saves();
	choices();
	upgrade();
	migrations();
	$server ? mysql_only() : sqlite_only();
};

done_testing();
