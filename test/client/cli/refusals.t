# subscribe refuses definitions that lose or block work, but stored ones keep working.  Each hint leads to success.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

my @URL = qw(--url http://127.0.0.1:1/);
my ($url, $sql);

# Run a command, and return its exit code and its output, without the advice about --allow-exec.
sub call
{
	my ($verb, @arguments) = @_;
	my ($code, $out, $err) = run($verb, $url, @arguments);

	return join q{ }, $code, $out, $err =~ s/^.*--allow-exec.*\n//mr;
}

sub names { return $sql->("SELECT name FROM ruststream_subscription WHERE queue = '$_[0]' ORDER BY 1") =~ tr/\n/ /r; }

sub shared_rows
{
	my $refused = qr/^4 .*"\w+" and "\w+" would share the rows.*--shares-rows/s;
	my $read = sub { call('subscribe', shift, 'orders', '--handler', 'SELECT ' . shift, @_) };

	call(qw(create-queue orders --form lease));
	$read->('a', 1);
	like($read->('b', 2), $refused, 'a second handler for the same rows is refused');
	like(call(qw(subscribe b orders), @$_), $refused, ".. and so is [@$_]") for [], [ '--exec', 'SELECT 1' ];
	is(names('orders'), 'a', '.. and nothing is stored');
	like($read->('b', 1), qr/^0 +$/, 'the same handler is accepted');
	like($read->('b', 2), $refused, '.. but cannot become another one');
	like($read->('b', 2, '--shares-rows'), qr/^0 +$/, '.. unless it has --shares-rows');
	like($read->('a', $_), qr/^0 +$/, "the first subscription needs no option for handler $_") for 1, 3;
	like($read->('c', 3), $refused, 'a third subscription needs its own');
	like($read->('b', 2), $refused, 'a pair cannot lose its last confirmation');
	$read->('a', 1, '--shares-rows');
	like($read->('b', 2), qr/^0 +$/, '.. but one of two');

	$sql->('UPDATE ruststream_subscription SET shares_rows = 0');
	like($read->('a', 1) . $read->('b', 2), qr/^0 +0 +$/, 'a stored pair without the option can be repeated');
	call(qw(publish orders 1));
	like(call(qw(work b --drain)), qr/^0 .*delivered 1,/s, '.. and runs');

	$sql->(q{UPDATE ruststream_subscription SET handler = ' SELECT 1' WHERE queue = 'orders'});
	like($read->('a', 1), qr/^0 +$/, 'spaces around a stored handler do not make it another one');

	call('unsubscribe', $_) for qw(a b);
	call(qw(subscribe a orders));
	like(call(qw(subscribe b orders)), $refused, 'two callbacks count as different handlers');
	call(qw(unsubscribe a));

	my @racing = map { start({}, 'subscribe', $url, "s$_", 'orders', '--handler', "SELECT $_") } 1 .. 6;
	is(join(q{}, sort map { (finish($_))[0] } @racing), '044444', 'only one of several simultaneous calls succeeds');
	return;
}

sub shared_groups
{
	my ($collation) = @_;

	$sql->("CREATE TABLE post (id INT NOT NULL PRIMARY KEY, kind VARCHAR(9) COLLATE $collation, lease DATETIME)");
	call(qw(attach post --id id --group kind --locked-until lease --delete-finished --create-index));
	call(qw(subscribe mail post --exec true));
	like(call(qw(subscribe parcel post --exec false)), qr/^0 +$/, 'groups separate the rows');
	like(call(qw(subscribe parcel post --exec false --group), $_), qr/^4 .*would share/, ".. but not the group $_")
	  for qw(mail MAIL);
	return;
}

sub row_locks
{
	my $refused = qr/^4 .*"report" runs a program, but queue "report" has row locks/;

	call(qw(create-queue report));
	like(call(qw(subscribe report report --exec true)), $refused, 'a program on row locks is refused');
	like(call(qw(subscribe report report --handler), 'DO 1'), qr/^0 +$/, 'an SQL handler is accepted');
	like(call(qw(subscribe report report --exec true)), $refused, '.. but cannot become a program');

	store_program($sql, qw(report report), "true\n");
	like(call(qw(subscribe report report --exec true)), qr/^0 .*warning: .*row locks/, 'a stored one can be repeated');
	like(call(qw(create-queue report)), qr/^0 +$/, '.. and so can its queue');
	call(qw(publish report 1));
	like(call(qw(work report --drain)), qr/^0 .*delivered 1,/s, '.. and it runs');
	my $refusal = call(qw(subscribe report report --exec false));
	like($refusal, $refused, '.. but gets no other program');

	my $follow = sub {
		my ($statement, $options) = $_[0] =~ /unsubscribe .* Run: (.*); Then repeat its create-queue with (.*?),/;

		call(qw(unsubscribe report));
		$sql->($statement);
		call(qw(create-queue report), split q{ }, $options);
		return call(qw(subscribe report report --exec false));
	};
	like($follow->($refusal), qr/^0 +$/, 'the hint gives the queue leases');

	$sql->('ALTER TABLE report DROP locked_until');
	like(call(qw(attach report --id id --processed-at processed_at --outcome outcome --create-index)),
		$refused, 'attach cannot take the leases away');
	$sql->('DROP TABLE report');
	like($refusal = call(qw(create-queue report)), $refused, 'nor can create-queue');
	like($follow->($refusal), qr/^0 +$/, '.. and its hint works too');

	call(qw(create-queue unread));
	call(qw(publish unread 1));
	like(call(qw(why unread 1)), qr/subscribe --handler/, 'why suggests no program for row locks');
	return;
}

sub reused_ids
{
	my $refused = qr/^4 .*SQLite reuses the ids of deleted rows of "hook".*AUTOINCREMENT.*--processed-at/s;
	my @keeps = qw(--processed-at done --outcome outcome);
	my $attach = sub { call(qw(attach hook --id id --locked-until lease --retry-after due --create-index), @_) };
	my $subscribe = sub {
		my ($id, @options) = @_;

		call(qw(unsubscribe hook));
		$sql->( "DROP TABLE IF EXISTS hook; CREATE TABLE hook (id $id, lease TEXT, done TEXT, outcome TEXT, at TEXT,"
			  . " due TEXT NOT NULL DEFAULT '2000-01-01')");
		$attach->(@options);
		return call(qw(subscribe hook hook), @URL);
	};

	like($subscribe->('INTEGER PRIMARY KEY', @$_), $refused, "reused ids are refused with @$_")
	  for [ @keeps, qw(--retention 1d) ], [qw(--delete-finished --published-at at)], ['--delete-finished'];
	like($subscribe->('INTEGER PRIMARY KEY /* no AUTOINCREMENT */', '--delete-finished'),
		$refused, '.. whatever a comment says');
	like(call(qw(subscribe hook hook --exec true)), qr/^0 +$/, 'a program is accepted');

	$sql->("UPDATE ruststream_subscription SET program = '$URL[1]' WHERE name = 'hook'");
	like(call(qw(subscribe hook hook), @URL), qr/^0 .*warning: SQLite reuses/, 'a stored URL can be repeated');
	like($attach->('--delete-finished'), qr/^0 /, '.. and so can its attach');
	like(call(qw(subscribe hook hook --url http://127.0.0.1:2/)), $refused, '.. but it gets no other URL');

	like($subscribe->($_, '--delete-finished'), qr/^0 +$/, "$_ is accepted")
	  for 'INTEGER PRIMARY KEY autoincrement', 'TEXT NOT NULL PRIMARY KEY';
	like($subscribe->('INTEGER PRIMARY KEY', @keeps), qr/^0 +$/, 'so is a queue that keeps its rows');
	like($attach->(@keeps, qw(--retention 1d)), $refused, '.. which attach then gives no retention');
	return;
}

on_each_engine
{
	($url, $sql, my $server) = @_;
	shared_rows();
	shared_groups($server ? 'utf8mb4_general_ci' : 'NOCASE');
	like(call(qw(subscribe a orders), split), qr/^2 .*needs PostgreSQL/, "$_ is refused")
	  for '--fair', '--rate-limit 1', '--rate-limit-per-key 1', '--rate-period 1m';
	$server ? row_locks() : reused_ids();
};

done_testing();
