# The setups of MySQL and MariaDB that could harm the application, and what the client says about them.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start said);
use MysqlTest;
use Test::More;

must('install', $url);

subtest 'pruning with hidden foreign keys' => sub {
	my $limited = $server->url('pruner');
	my $account = 'pruner@localhost';
	my $advice = qr/ended tasks stay.*grant it REFERENCES ON `app`\.\*/;
	my $rows = 'SELECT (SELECT COUNT(*) FROM jobs), (SELECT COUNT(*) FROM invoice)';
	my $drain = sub { (run('work', $limited, '--drain'))[2] };
	my $add = sub { sql('BEGIN; INSERT INTO jobs (id) VALUES (1); INSERT INTO invoice (job) VALUES (1); COMMIT') };

	must('create-queue', $url, qw(jobs --retention 1ms));
	subscribe('DO 1');
	sql("CREATE USER $account");
	sql("GRANT SELECT, INSERT, UPDATE, DELETE ON `$_` TO $account") for split /\n/, sql('SHOW TABLES');
	sql('CREATE TABLE invoice (n INT, job BIGINT, FOREIGN KEY (job) REFERENCES jobs (id) ON DELETE CASCADE)');
	$add->();
	$drain->();
	is(sql('SELECT outcome FROM jobs'), 'completed', 'privileges on single tables suffice for a delivery');
	like($drain->(), $advice, '.. but the worker advises a grant');
	is(sql($rows), '1 1', '.. and deletes nothing');
	like(must('status', $limited, '--json'), qr/"explanation":"$advice/, 'status advises the grant');
	like(must('status', $url, '--json'), qr/"last_error":".*$advice/, '.. also to an administrator');

	for my $privilege (
		'SELECT (n) ON invoice',
		'ALL ON invoice',
		map { "$_ ON app.*" } 'EXECUTE',
		'LOCK TABLES', 'GRANT OPTION')
	{
		sql("GRANT $privilege TO $account");
		like($drain->(), $advice, "$privilege is not enough");
		unlike(must('status', $limited), qr/--cascade/, '.. and status does not advise --cascade');
		sql("REVOKE $privilege FROM $account");
	}
	for my $privilege (
		(map { "$_ ON app.*" } qw(SELECT INSERT DELETE CREATE TRIGGER)),
		'REFERENCES ON *.*',
		'REFERENCES ON `a%`.*')
	{
		sql("GRANT $privilege TO $account");
		like($drain->(), qr/ended tasks stay.*app\.invoice/, "$privilege reveals the key");
		sql("REVOKE $privilege FROM $account");
	}
	sql("CREATE ROLE sees; GRANT REFERENCES ON app.* TO sees; GRANT sees TO $account");
	like($drain->(), $advice, 'a role that is not active is not enough');
	sql('SET DEFAULT ROLE sees ' . ($server->is_mariadb ? 'FOR' : 'TO') . " $account");
	like($drain->(), qr/ON DELETE CASCADE.*app\.invoice/, 'a default role reveals the key');
	sql('REVOKE REFERENCES ON app.* FROM sees');
	is(sql($rows), '1 1', 'no row was deleted so far');

	sql('UPDATE ruststream_queue SET `cascade` = 1');
	$drain->();
	is(sql($rows), '0 0', 'with consent, pruning needs no grant');

	sql("UPDATE ruststream_queue SET `cascade` = 0; GRANT REFERENCES ON app.* TO $account");
	my $worker = start({}, 'work', $limited);
	wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
	sql("REVOKE REFERENCES ON app.* FROM $account");
	$add->();
	ok(said($worker, $advice), 'a running worker notices a REVOKE');
	is(sql($rows), '1 1', '.. and deletes nothing');
	stop_worker($worker);

	sql('DROP TABLE invoice; UPDATE jobs SET outcome = \'dead\'');
	$worker = start({}, 'work', $limited);
	wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
	sql("GRANT REFERENCES ON app.* TO $account; UPDATE jobs SET outcome = 'completed'");
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), 'after the advised grant, a running worker prunes');
	stop_worker($worker);
};

done_testing();
