# attach and subscribe say which rows a job gets, and a second job cannot take those of the first.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $attach = sub { join ' ', run('attach', $url, qw(orders --id id --locked-until lease --create-index), @_) };
	my $subscribe = sub {
		my ($name, $queue, $into, @more) = @_;
		join '', run('subscribe', $url, $name, $queue, '--handler', "INSERT INTO $into VALUES (:id)", @more);
	};

	$sql->(
		'CREATE TABLE orders (id INT NOT NULL PRIMARY KEY, kind VARCHAR(9), lease DATETIME, billed DATETIME, shipped DATETIME);'
		  . "CREATE TABLE invoice (id INT); CREATE TABLE parcel (id INT); INSERT INTO orders (id, shipped) VALUES (1, '2000-01-01')"
	);
	like(
		$attach->('--delete-finished'),
		qr/^0 .*existing rows of "orders" become tasks, and are deleted.*must not write .* "orders": lease;/s,
		"attach says that old rows become tasks, and names the queue's columns");
	unlike(
		$attach->(qw(--processed-at shipped --guard)),
		qr/become tasks|must not write/,
		'.. unless they are finished, and only once');
	like(
		$attach->(qw(--processed-at billed)),
		qr/become tasks; to skip a row, set its "billed"/,
		'.. and says how to skip them');
	$subscribe->(qw(bill orders invoice));
	like($attach->(qw(--processed-at billed)), qr/^0 +$/, 'a deployment can repeat attach');
	like($attach->(split), qr/^4 .*cannot change the column .*Two jobs for one table/s, "a subscription prevents $_")
	  for '--processed-at shipped', '--delete-finished', '--processed-at billed --group kind';
	$sql->('ALTER TABLE orders RENAME COLUMN billed TO invoiced');
	$sql->('ALTER TABLE orders ADD paid DATETIME');
	like(
		$attach->(qw(--processed-at paid)),
		qr/^4 .*cannot change the column/,
		'another column cannot replace a renamed one');
	like(
		$attach->(qw(--processed-at invoiced)),
		qr/^0 .*warning: column "invoiced" replaces "billed"/,
		'attach follows a renamed column');

	is($subscribe->(qw(more orders invoice)), 0, 'subscriptions can share a handler');
	like(
		$subscribe->(qw(more orders parcel)),
		qr/^4.*"bill" and "more" would share the rows/,
		'two handlers for the same rows are refused');
	must('unsubscribe', $url, 'more');

	my $recipe = documented('command-line.md', qr/^(CREATE TABLE to_ship .*?END)$/ms);
	$sql->($server ? "DELIMITER //\n$recipe//" : $recipe);
	must('attach', $url, 'to_ship', split ' ', documented('command-line.md', qr/Attach\s`to_ship`\swith\s`(.*?)`/));
	$subscribe->(qw(ship to_ship parcel));
	$sql->('INSERT INTO orders (id) VALUES (10), (100)');
	must('work', $url, '--drain');
	is($sql->('SELECT SUM(id) FROM invoice; SELECT SUM(id) FROM parcel'),
		"111\n110", 'with the recipe, each new order gets both jobs');

	must('unsubscribe', $url, 'bill');
	$attach->(qw(--processed-at invoiced --group kind));
	$subscribe->(qw(bill orders invoice));
	is($subscribe->(qw(more orders parcel)), 0, 'handlers of different groups are accepted');
	like($subscribe->(qw(more orders parcel --group bill)), qr/would share the rows/, '.. but not those of one');
	$sql->('ALTER TABLE orders RENAME COLUMN kind TO job; ALTER TABLE orders ADD region VARCHAR(9)');
	like(
		$attach->(qw(--processed-at invoiced --group region)),
		qr/^4 .*cannot change the column/,
		'another column cannot replace a renamed group');
	like($attach->(qw(--processed-at invoiced --group job)), qr/^0 /, 'attach follows a renamed group');

	$sql->(
		'CREATE TABLE mail (id INT NOT NULL PRIMARY KEY, code INT NOT NULL UNIQUE, a DATETIME, b DATETIME, account INT)'
	);
	my $protect = sub { join ' ', run('attach', $url, qw(mail --delete-finished --create-index), split ' ', $_[0]) };
	for my $case (
		[ '--locked-until a', 'a TO c', '--locked-until c', '--id id --locked-until b', '--id code --locked-until a' ],
		[ '--lock-key {account}', 'account TO owner', '--lock-key {owner}', '--id id --lock-key {id}' ])
	{
		my ($old, $rename, $renamed, @refused) = @$case;

		like($protect->("--id id $old"), qr/^0 /, "a queue without subscriptions can change to $old");
		$subscribe->(qw(mail mail parcel));
		like($protect->($_), qr/^4 .*cannot change the form.*unsubscribe first/s, ".. but a subscription prevents $_")
		  for @refused;
		$sql->("ALTER TABLE mail RENAME COLUMN $rename");
		like($protect->("--id id $renamed"), qr/^0 /, '.. and attach follows a renamed column');
		must('unsubscribe', $url, 'mail');
	}

	$sql->('ALTER TABLE to_ship ADD done DATETIME; INSERT INTO to_ship (id) VALUES (7)');
	must('attach', $url, qw(to_ship --id id --locked-until locked_until --processed-at done --guard --create-index));
	must('work', $url, qw(ship --drain));
	is($sql->('SELECT id FROM to_ship WHERE done IS NOT NULL'),
		7, 'a queue with subscriptions can begin to keep its finished rows');
};

done_testing();
