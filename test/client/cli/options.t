# Each option of src/options.txt reaches the command line, the database, the console and the manual.  No interface
# resets an option that it cannot name.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run);
use ConsoleDatabase qw(on_each_database);
use File::Temp qw(tempdir);
use HTTP::Tiny;
use IPC::Run ();
use JSON::PP;
use Test::More;

my $TOP = "$FindBin::Bin/../../..";
my %SECONDS = (s => 1, min => 60, h => 3600, d => 86400);
my $http = HTTP::Tiny->new(no_proxy => '127.0.0.1');

# The options that conflict with others, or need another queue.  Each gets a subscription of its own, with these words.
my %APART = (
	PostgreSQL => {
		batch_size => [qw(jobs --handler take_all --transactional off)],
		coalescing => [qw(keyed --handler fail)],
		deliveries_per_commit => [qw(jobs --handler fail)],
		max_commit_wait => [qw(jobs --handler fail --deliveries-per-commit 2)],
	},
	client => {
		batch_size => [ qw(jobs --transactional off --handler), 'SELECT 1' ],
		concurrency => [qw(keyed --url http://127.0.0.1/)],
		deliveries_per_commit => [ 'jobs', '--handler', 'SELECT 1' ],
		http_headers => [qw(keyed --url http://127.0.0.1/)],
	});

# Read the declaration without the build's translator, so that the test notices if that loses an option.
sub declared_options
{
	my @options;

	for my $line (ClientTest::contents("$TOP/src/options.txt") =~ /^(\w.*)/mg)
	{
		my %option = (number => scalar @options);

		@option{qw(name type default allowed functions editions)} = split / *\| */, $line;
		($option{client_allowed}) = $line =~ /client allowed: ([^|]*\w)/;
		$option{flag} = '--' . $option{name} =~ s/^group_name$/group/r =~ tr/_/-/r;
		push @options, \%option;
	}
	return @options;
}

# Return a value other than the default, as the console shows it, and then the words of the command line for it.
sub example
{
	my ($option, $is_postgres) = @_;
	my ($type, $flag) = @$option{qw(type flag)};
	my @allowed = split /, /, !$is_postgres && $option->{client_allowed} || $option->{allowed};

	return $is_postgres ? (0, $flag, 'off') : ('off', $flag, 'off') if $option->{default} eq 'true';
	return (1, $flag) if $type eq 'boolean';
	if ($type eq 'text')
	{
		my ($word) = grep { $_ ne $option->{default} } @allowed;

		$word //= $flag eq '--http-headers' ? 'A=RUSTSTREAM_HEADER_A' : "my_$option->{name}";
		return ($word, $flag, $word);
	}
	# Different values show if two options are swapped.
	my ($most, $unit) = split / /, $allowed[1];
	my $value = $unit ? $most * $SECONDS{$unit} - $option->{number} / 8 : $most - $option->{number} % $most;
	return ($value, $flag, $value);
}

# Return the settings that the console shows for a subscription, and the names of those that are times.
sub shown
{
	my ($console, $name) = @_;
	my $answer = decode_json($http->get("${console}api/subscription?name=$name")->{content});
	my %settings = map { ref ? 0 + $_ : $_ } grep { ref ne 'HASH' } %{ $answer->{settings} };

	return wantarray ? (\%settings, $answer->{times}) : \%settings;
}

# Subscribe with an example of each of the options, and compare it with the console.
sub check_round_trip
{
	my ($database, $console, $words, @options) = @_;
	my $is_postgres = $database->name eq 'PostgreSQL';
	my (%expected, @flags);

	for my $option (@options)
	{
		($expected{ $option->{name} }, my @words) = example($option, $is_postgres);
		push @flags, @words;
	}
	$database->command('subscribe', 's', @$words, @flags);
	my ($settings, $times) = shown($console, 's');
	my %is_time = map { $_ => 1 } @$times;

	is($settings->{$_}, $expected{$_}, "$words->[0]: $_ is stored and shown") for sort keys %expected;
	is(join(' ', map { $_->{name} } grep { $is_time{ $_->{name} } xor $_->{type} eq 'interval' } @options),
		'', '.. and only the intervals are shown as times');
	return;
}

sub check_flags
{
	my ($database, $console, @options) = @_;
	my $is_postgres = $database->name eq 'PostgreSQL';
	my $apart = $APART{ $is_postgres ? 'PostgreSQL' : 'client' };
	my $edition = $is_postgres ? qr/all|extension|plain/ : qr/all|\L${\ $database->name}/;
	my @present = grep { $_->{editions} =~ $edition } @options;
	my @taken = grep { !$is_postgres || $_->{functions} =~ /subscribe/ } @present;
	my @words = ('keyed', @{ $database->{fail} }, $is_postgres ? () : '--create-index');

	$database->command('subscribe', 's', @words);
	my $defaults = shown($console, 's');
	check_round_trip($database, $console, \@words, grep { !$apart->{ $_->{name} } } @taken);

	my $before = shown($console, 's');
	is($http->post("${console}api/$_?name=s", { headers => { 'X-Ruststream' => 1 } })->{status},
		200, "the console can $_")
	  for qw(pause resume);
	is_deeply(scalar shown($console, 's'), $before, '.. and that changes no option');
	$database->command('subscribe', 's', @words);
	is_deeply(scalar shown($console, 's'), $defaults, 'a repeated subscribe resets the flags that it omits');

	for my $option (grep { $_->{editions} !~ $edition } @options)
	{
		my (undef, @flags) = example($option, $is_postgres);
		my ($code, undef, $error) = run('subscribe', $database->url, 's', @words, @flags);

		like("$code $error", qr/^[24] .*(?:$option->{flag}|$option->{name})\b/, "$option->{name} is refused");
	}
	$database->command('unsubscribe', 's');

	for my $option (grep { $apart->{ $_->{name} } } @taken)
	{
		check_round_trip($database, $console, $apart->{ $option->{name} }, $option);
		$database->command('unsubscribe', 's');
	}
	check_round_trip(
		$database, $console,
		[ qw(--schedule @yearly), @{ $database->{note} } ],
		grep { $_->{functions} =~ /schedule/ } @present);
	$database->command('unsubscribe', 's');
	return;
}

sub check_schedule_keeps
{
	my ($database) = @_;

	$database->sql(q{SELECT ruststream.schedule('t', '@daily', 'note', time_zone => 'Asia/Tokyo', timeout => '1 h')});
	$database->sql(q{SELECT ruststream.alter_subscription('t', workers => 0, poll_interval => '7 s')});
	$database->add_schedule('t', '@weekly');
	is( $database->sql(
				'SELECT schedule, time_zone, workers, poll_interval, timeout'
			  . ' FROM ruststream.schedules JOIN ruststream.subscriptions USING (name)'),
		'@weekly|Asia/Tokyo|0|00:00:07|',
		'subscribe --schedule resets only the options that it takes');
	$database->command('unsubscribe', 't');
	return;
}

# Give the database an option that this program does not know, and repeat both forms of subscribe.
sub check_later_option
{
	my ($database) = @_;
	my $is_postgres = $database->name eq 'PostgreSQL';
	my $table = $is_postgres ? 'ruststream_internal.subscription' : 'ruststream_subscription';
	my $sql = sub { $is_postgres ? join(' ', ServeTest::server()->sql('postgres', @_)) : $database->sql(@_) };
	my $subscribe = sub { $database->subscribe('s', 'jobs'); $database->add_schedule('t', '@daily') };

	$sql->("ALTER TABLE $table ADD COLUMN later integer");
	$sql->(<<'SQL') if $is_postgres;
DO $$ BEGIN
	EXECUTE replace(pg_get_functiondef('ruststream_internal.options'::regproc),
		'FROM (VALUES', $row$FROM (VALUES ('later', 'integer', '1', NULL, '{subscribe, schedule}', NULL),$row$);
END $$
SQL
	$subscribe->();
	$sql->("UPDATE $table SET later = 7");
	$subscribe->();
	is($sql->("SELECT later FROM $table"), '7 7', 'subscribe keeps an option that it does not know');
	return;
}

sub check_manual
{
	my $copy = tempdir(CLEANUP => 1);
	my @files = qw(src/options.txt src/options.awk docs/options.awk docs/write-options docs/command-line.md
	  docs/sql/subscriptions.md);
	my $output;
	my $write = sub { IPC::Run::run([ "$copy/docs/write-options", @_ ], '>&', \$output) };

	IPC::Run::run([ 'cp', '--parents', @files, $copy ], init => sub { chdir $TOP }) or die "cp: $?\n";
	ok($write->('--check'), 'the tables of the manual are current') or diag("Run make options.\n$output");

	open(my $declaration, '>>', "$copy/src/options.txt") or die "$copy: $!\n";
	print $declaration "new_one | integer | 1 | 1, 9 | subscribe | all\n    its help\n";
	close $declaration;
	ok(!$write->('--check'), '.. but not after an option is added');
	$write->() or die "$output\n";
	like(
		ClientTest::contents("$copy/docs/sql/subscriptions.md"),
		qr/^\| `new_one` \| `1` \| 1 to 9 .* its help/m,
		'the reference of SQL gets its row');
	like(
		ClientTest::contents("$copy/docs/command-line.md"),
		qr/^\| `--new-one N` \| all \| its help/m,
		'.. and that of the command line too');
	return;
}

# The packages for Python and Node.js contain the output of print-plain, so it must be complete or fail.
sub check_build
{
	my $copy = tempdir(CLEANUP => 1);
	my @files = qw(Makefile ruststream.control src/sql src/derive/sql src/options.txt src/options.awk);
	my ($script, $error);
	my $print = sub { IPC::Run::run([ qw(make -s -C), $copy, 'print-plain' ], '>', \$script, '2>', \$error) };
	my $edit = sub {
		IPC::Run::run([ $^X, '-pi', '-e', @_ ], init => sub { chdir $copy }) or die "perl: $?\n";
	};
	local $ENV{MAKEFLAGS} = '';

	IPC::Run::run([ qw(cp -r --parents), @files, $copy ], init => sub { chdir $TOP }) or die "cp: $?\n";
	$print->() or die "$error\n";
	my $expected = $script;

	$edit->('s/\n/\r\n/', qw(src/options.txt src/sql/shared/options.sql));
	ok($print->() && $script eq $expected, 'a checkout with CRLF builds the same script') or diag($error);
	$edit->('s/^workers . integer/workers | int/', 'src/options.txt');
	ok(!$print->(), 'an invalid declaration fails the build');
	like($error, qr/options[.]txt:\d+: the type/, '.. with its line');
	return;
}

check_manual();
check_build();
on_each_database(
	sub {
		my ($database) = @_;
		my $is_postgres = $database->name eq 'PostgreSQL';

		$database->command(qw(create-queue jobs));
		$database->command(qw(create-queue keyed --form lease --groups --partition-key));
		$database->sql(q{CREATE FUNCTION take_all(jobs[]) RETURNS void LANGUAGE sql AS ''}) if $is_postgres;
		check_flags($database, $database->serve({}, '--allow-actions'), declared_options());
		check_schedule_keeps($database) if $is_postgres;
		check_later_option($database);
	});

done_testing();
