# An attached SQLite table that belongs to Django, or to SQLAlchemy and Alembic, with the code of docs/editions/sqlite.md.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance", "$FindBin::Bin/../../python";
use ClientTest qw(must start finish eventually appears documented);
use File::Temp qw(tempdir);
use JSON::PP;
use Test::More;
use Virtualenv qw(shared_python);

my $GUIDE = 'editions/sqlite.md';
my $top = tempdir(CLEANUP => 1);
my ($orm, $place, $url);

my $python = shared_python('django>=6.1,<7', 'sqlalchemy>=2.1,<3', 'alembic>=1.21,<2');
$ENV{PYTHONPATH} = '.';

sub sql { return Sqlite::sql("$place/app.db", $_[0]); }
sub command { return "cd '$place' && '$python' '$FindBin::Bin/orm_$orm.py' $_[0]"; }
sub status { return decode_json(must('status', $url, qw(s --json)))->[0]; }

# Run a function of the current framework, and return its output.
sub python
{
	my $command = command(@_);
	my $limit = $ENV{PG_TEST_TIMEOUT_DEFAULT} // 120;
	my $output = `timeout $limit sh -c "$command" 2>&1`;

	die "$orm, @_: $output" if $? != 0;
	return $output;
}

sub put
{
	my ($name, $text) = @_;
	open(my $out, '>', "$place/$name") or die "$name: $!";
	print $out $text;
	return close $out;
}

sub attach
{
	my $options = documented($GUIDE, qr/^ruststream attach sqlite:app.db (.*?)^```/ms);
	return must('attach', $url, grep { $_ ne '\\' } split ' ', $options);
}

sub subscribe { return must('subscribe', $url, qw(s shop_order --max-attempts 1 --poll-interval 20ms), @_); }

# Leave one order in the table, which is due.
sub one_order
{
	unlink "$place/started", "$place/go", "$place/ran";
	return sql("DELETE FROM shop_order; DELETE FROM invoice; INSERT INTO shop_order (id, note) VALUES (1, '')");
}

# Wait until each order has ended, stop the worker, and return its log.
sub finish_all
{
	my ($worker) = @_;
	eval {
		eventually { sql('SELECT count(*) FROM shop_order WHERE outcome IS NULL') == 0 };
	};
	kill 'TERM', $worker->{pid};
	return (finish($worker))[2];
}

for (qw(django sqlalchemy))
{
	$orm = $_;
	$place = "$top/$orm";
	$url = "sqlite:$place/app.db";
	mkdir $_ or die "$_: $!" for $place, "$place/shop";
	put('shop/__init__.py', '');
	put('settings.txt', documented($GUIDE, qr/^(DATABASES = .*?)^```/ms));
	put('fields.txt', documented('guide/own-table.md', qr/^(class ReadOnly.*?)^```/ms));
	put('model.txt', documented($GUIDE, qr/^(class Order.*?)^```/ms));
	put('filter.txt', documented('editions/orms.md', qr/^(def include_name.*?)^```/ms));

	must('install', "$url?mode=rwc", '--wal');
	must('create-queue', $url, 'email');
	python('create');
	sql('CREATE TABLE invoice (id INTEGER)');
	attach();
	is(python('autogenerate'), "remove_table invoice\n", "the guide's filter hides our objects, and no others")
	  if $orm eq 'sqlalchemy';
	like(python('describe'), qr/^email$/m, 'Django can inspect our tables') if $orm eq 'django';

	my $ended = 'SELECT note, outcome FROM shop_order ORDER BY id';
	subscribe('--exec', command('save'));
	python('publish');
	must('work', $url, '--drain');
	is(sql($ended), "saved|completed\n|", "$orm: a program saves its own order, and a later order waits");
	is(python('look_up'), "exact 1\nlte 1\nrange 1\ndate 1\ngt 0\nlt 0\n", '.. and lookups find our time')
	  if sql($ended) =~ /completed/;

	# The first order's program runs until the test lets it end.  The lease is too long for a renewal.
	my @held = (
		qw(--workers 2 --lease 1h --exec),
		"cd '$place'; echo \$RUSTSTREAM_ID >>ran; [ \$RUSTSTREAM_ID = 1 ] || exit 0; touch started;"
		  . ' until [ -e go ] || [ ! -e started ]; do sleep 0.05; done');
	my $runs = sub {
		join ' ', sort { $a <=> $b } split ' ', ClientTest::contents("$place/ran");
	};

	one_order();
	subscribe(@held);
	my $worker = start({}, 'work', $url);
	appears("$place/started");
	{
		local $ENV{RUSTSTREAM_ID} = 1;
		python('save');
	}
	# The second worker passes the saved order on its way to this one.
	sql("INSERT INTO shop_order (id, note) VALUES (2, '')");
	eventually { sql('SELECT count(outcome) FROM shop_order') > 0 };
	put('go', '');
	my $log = finish_all($worker);
	is(sql($ended), "saved|completed\n|completed", "$orm: the application saves an order while its program runs")
	  or diag($log);
	is($runs->(), '1 2', '.. which runs once');

	for my $kind (qw(SQL program))
	{
		one_order();
		subscribe($kind eq 'SQL' ? ('--handler', 'INSERT INTO invoice VALUES (:id)') : @held);
		$worker = start({}, 'work', $url);
		appears("$place/started") if $kind eq 'program';
		python('migrate');
		put('go', '');
		$log = finish_all($worker);
		is(sql('SELECT outcome, count(*) FROM shop_order GROUP BY 1'),
			'completed|101', "$orm, $kind: rebuilds of the table cost no task its only attempt")
		  or diag($log);
		is( $kind eq 'SQL' ? sql('SELECT id FROM invoice ORDER BY id') =~ tr/\n/ /r : $runs->(),
			sql('SELECT id FROM shop_order ORDER BY id') =~ tr/\n/ /r,
			'.. and each has its effect once');

		sql("INSERT INTO shop_order (note) VALUES ('later')");
		$worker = start({}, 'work', $url);
		eventually { sql("SELECT outcome FROM shop_order WHERE note = 'later'") eq 'completed' };
		my $status = status();
		like(
			"$status->{state}: $status->{explanation}",
			qr/^degraded: .*lost its trigger.*CREATE INDEX/s,
			'.. a new worker delivers without the trigger and the index, which status names');
		attach();
		ok(eventually { status()->{state} eq 'ok' }, '.. and attach restores both');
		finish_all($worker);
	}
}

done_testing();
