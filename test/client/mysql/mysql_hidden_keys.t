# Pruning deletes no row of a table whose foreign key the server hides from the worker.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must);
use MysqlTest;
use Test::More;

my $ADVICE = qr/ended tasks stay.*cannot see.*REFERENCES/s;

sub drain { return (run('work', $server->url('pruner'), '--drain'))[2]; }
sub ids { return sql("SELECT GROUP_CONCAT(IFNULL(id, 0) ORDER BY id) FROM $_[0]"); }

# Create a queue with three expired tasks.
sub queue
{
	my (@options) = @_;

	sql('DROP TABLE IF EXISTS hidden.audit, note, jobs');
	must('create-queue', $url, 'jobs', @options);
	subscribe('DO 1');
	sql(    q{INSERT INTO jobs (payload) VALUES ('{"a": [1.5, "b"]}'), (NULL), ('3');}
		  . q{UPDATE jobs SET processed_at = '2001-01-01', outcome = 'completed'});
	return;
}

# Create a table with one row that refers to a task.
sub refer
{
	my ($table, $id, $rules, $type) = @_;

	$type //= 'BIGINT';
	sql(    "CREATE TABLE $table (id $type, FOREIGN KEY (id) REFERENCES app.jobs (id) $rules);"
		  . "INSERT INTO $table VALUES ($id)");
	return;
}

must('install', $url);
sql('CREATE DATABASE hidden; CREATE USER pruner@localhost; GRANT ALL ON app.* TO pruner@localhost');

# With a second unique index, the worker cannot tell whether a hidden key exists, and tests each row.
for my $options ([], ['--unique-key'])
{
	queue(@$options);
	sql('ALTER TABLE jobs ADD twice BIGINT AS (priority * 2), ADD KEY (twice), ADD `o``dd` FLOAT DEFAULT 0.1');
	sql('CREATE TRIGGER touch BEFORE UPDATE ON jobs FOR EACH ROW SET NEW.attempt = NEW.attempt + 1');
	unlike(drain(), qr/warning/, "[@$options] without a foreign key, there is no warning");
	is(ids('jobs'), 'NULL', '.. and the tasks expire');

	queue(@$options);
	refer('hidden.audit', 2, 'ON DELETE CASCADE');
	like(drain(), $ADVICE, 'with a hidden key, the worker advises a grant');
	is(ids('jobs') . q{ } . ids('hidden.audit'), @$options ? '2 2' : '1,2,3 2', '.. and keeps the row and its task');
	like(must('status', $url, '--json'), $ADVICE, '.. and status says why');

	for my $on_update ('CASCADE', 'SET NULL')
	{
		queue(@$options);
		refer('hidden.audit', 1, "ON DELETE CASCADE ON UPDATE $on_update");
		drain();
		is(ids('hidden.audit'), 1, "the row also stays with ON UPDATE $on_update");
		is(ids('jobs'), '1,2,3', '.. and so does its task') if !@$options;
	}

	queue(@$options);
	refer('hidden.audit', 1, 'ON DELETE RESTRICT ON UPDATE CASCADE');
	drain();
	like(ids('jobs'), qr/^1/, 'a hidden key can still forbid the deletion');
}

queue();
refer('note', 1, 'ON DELETE SET NULL');
refer('hidden.audit', 2, 'ON DELETE CASCADE');
sql('INSERT INTO note VALUES (2)');
like(drain(), $ADVICE, 'a visible key does not mask a hidden one');
is(join(q{ }, map { ids($_) } qw(jobs note hidden.audit)), '2 0,2 2', '.. and sets NULL only for the deleted tasks');

for my $type ('BIGINT UNSIGNED', 'CHAR(8) CHARACTER SET ascii')
{
	queue('--unique-key');
	sql("ALTER TABLE jobs MODIFY id $type NOT NULL");
	refer('hidden.audit', 2, 'ON DELETE CASCADE', $type);
	drain();
	is(ids('jobs') . q{ } . ids('hidden.audit'), '2 2', "the worker finds the reference to an id of $type");
}

queue();
sql('CREATE TABLE note (id BIGINT) ENGINE = MyISAM; CREATE TRIGGER keep AFTER DELETE ON jobs FOR EACH ROW INSERT INTO note VALUES (OLD.id)'
);
refer('hidden.audit', 2, 'ON DELETE CASCADE ON UPDATE CASCADE');
like(drain(), $ADVICE, 'with a trigger on DELETE, the worker advises a grant');
is(join(q{ }, map { ids($_) } qw(jobs note hidden.audit)), '1,2,3 NULL 2', '.. and deletes nothing');
sql('DROP TABLE hidden.audit; GRANT REFERENCES ON *.* TO pruner@localhost');
drain();
is(ids('jobs') . q{ } . ids('note'), 'NULL 1,2,3', '.. and after that grant, the trigger writes once for each task');
sql('REVOKE REFERENCES ON *.* FROM pruner@localhost');

# Without the privilege TRIGGER, MySQL hides the trigger.
queue('--unique-key');
sql(    'CREATE TABLE file (id BIGINT PRIMARY KEY); INSERT INTO file VALUES (1), (9);'
	  . 'CREATE TABLE note (id BIGINT, FOREIGN KEY (id) REFERENCES file (id) ON DELETE CASCADE);'
	  . 'INSERT INTO note VALUES (1), (9);'
	  . 'CREATE TRIGGER tidy AFTER DELETE ON jobs FOR EACH ROW DELETE FROM file WHERE id = OLD.id;'
	  . 'REVOKE TRIGGER ON app.* FROM pruner@localhost');
like(drain(), $ADVICE, 'a hidden trigger on DELETE also stops pruning');
is(ids('file') . q{ } . ids('note'), '1,9 1,9', '.. because its statements would not cascade');
sql('GRANT TRIGGER ON app.* TO pruner@localhost');

queue();
refer('note', 1, 'ON DELETE SET NULL');
sql(q{ALTER TABLE note ADD changed DATETIME DEFAULT '2002-01-01' ON UPDATE CURRENT_TIMESTAMP});
refer('hidden.audit', 2, 'ON DELETE CASCADE ON UPDATE CASCADE');
drain();
is(sql('SELECT YEAR(changed) FROM note WHERE id IS NULL'), 2002, 'SET NULL keeps the time of the last change');
is(ids('hidden.audit'), 2, '.. and does not bring the hidden cascade back');

queue();
refer('note', 2, 'ON DELETE RESTRICT');
like(drain(), qr/foreign key constraint fails/, 'a visible key that forbids the deletion is not called hidden');

for my $scope ('hidden.*', '*.*')
{
	queue();
	refer('hidden.audit', 2, 'ON DELETE RESTRICT');
	sql("GRANT REFERENCES ON $scope TO pruner\@localhost");
	drain();
	is(ids('jobs'), 2, "after the advised grant on $scope, the other tasks expire");
	sql("REVOKE REFERENCES ON $scope FROM pruner\@localhost");
}

queue();
refer('hidden.audit', 2, 'ON DELETE CASCADE');
sql('UPDATE ruststream_queue SET `cascade` = 1');
drain();
is(ids('jobs') . q{ } . ids('hidden.audit'), 'NULL NULL', 'with consent, pruning cascades');

done_testing();
