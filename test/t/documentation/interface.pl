# The schema ruststream has exactly the objects of the SQL reference, and other roles may execute only the internal
# functions that they need.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use File::Find qw(find);
use List::Util qw(uniq);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $source = source_dir();
my $node = new_node('interface', preload => 0, extension => 0, conf => 'log_statement = none');
my %install = (extension => 'CREATE EXTENSION ruststream_derive CASCADE', plain => slurp_file(plain_script()));

# Return the names of the first list that the second one lacks.
sub only_in
{
	my ($these, $others) = @_;
	my %is_other = map { $_ => 1 } @$others;

	return join ' ', sort(uniq(grep { !$is_other{$_} } @$these));
}

# ---------------------------------------------------------------- the reference

# The reference has an object in a heading, with its schema, or in the table of the other views.
my $reference = join '', map { slurp_file($_) } glob("$source/docs/sql/*.md"), "$source/docs/views/reference.md";
my @documented = (
	(map { /`(\w+)`/g } $reference =~ /^## (.*)/mg),
	$reference =~ /\bruststream\.(\w+)\b(?! =)/g,
	($reference =~ /^## Other views$(.*?)^#/ms)[0] =~ /^\| `(\w+)`/mg);
my @indexed = (slurp_file("$source/docs/sql/queues.md") =~ /^\| to \| call \|\n(.*?)\n\n/ms)[0] =~ /`(\w+)`/g;

for my $edition (sort keys %install)
{
	$node->safe_psql('postgres', "CREATE DATABASE $edition");
	$node->safe_psql($edition, $install{$edition});
	my @objects = split /\n/, $node->safe_psql($edition, <<'SQL');
SELECT proname FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace
UNION SELECT relname FROM pg_class WHERE relnamespace = 'ruststream'::regnamespace AND relkind <> 'i'
UNION SELECT typname FROM pg_type WHERE typnamespace = 'ruststream'::regnamespace AND typelem = 0
SQL
	is(only_in(\@objects, \@documented), '', "$edition: the reference has each object of the schema");
	is(only_in(\@documented, \@objects), '', "$edition: the schema has each object of the reference");

	my @functions = split /\n/,
	  $node->safe_psql($edition, q{SELECT proname FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace});
	is(only_in(\@functions, \@indexed), '', "$edition: the index has each function");
	is(only_in(\@indexed, \@functions), '', "$edition: the schema has each function of the index");
}

# Our own SQLSTATEs have the class RS, or a subclass that begins with R.
my $own_code = qr/RS[0-9A-Z][0-9]{2}|[0-9][0-9A-Z]R[0-9A-Z]{2}/;
my @raised;
find(
	sub {
		$File::Find::prune = /^(?:build|node_modules)$/;
		return unless -f && /\.(?:[ch]|sql)$/;
		my $text = slurp_file($_) =~ s/MAKE_SQLSTATE\((.*?)\)/"'" . $1 =~ tr{0-9A-Z}{}cdr . "'"/gesr;

		push @raised, $text =~ /['"]($own_code)['"]/g;
	},
	"$source/src");
my @listed = join('', ($reference =~ /^## SQLSTATEs$(.*?)^#/ms)[0] =~ /^\|([^|]*)/mg) =~ /`($own_code)`/g;
is(only_in(\@raised, \@listed), '', 'the table of SQLSTATEs has each code of our own');
is(only_in(\@listed, \@raised), '', 'the source has each of our codes in that table');

my %default_of =
  ($reference =~ /^\| setting \| default \| allowed (.*?)\n\n/ms)[0] =~ tr/`//dr =~ /^\| (\w+) \| (.*?) \|/mg;
my %declared = map { split /\|/, $_, 2 } split /\n/,
  $node->safe_psql('extension',
	q{SELECT name, default_value FROM ruststream_internal.options() WHERE 'subscribe' = ANY (functions)});
is( join(' ',
		grep { !defined $default_of{$_} || $declared{$_} ne '' && $declared{$_} ne $default_of{$_} }
		sort keys %declared),
	'',
	'the reference has each option with its default');

like(
	($node->psql('plain', "\\set VERBOSITY verbose\n$_"))[2],
	qr/ERROR:  0A000: .*HINT: .*trigger that publishes to a coalescing queue/s,
	"plain: the refusal names the recipe: $_")
  for 'CALL ruststream.wait_for()', map { "SELECT ruststream.$_" } q{on_change('pg_class', 'f')}, q{derive('t')},
  q{refresh('s')},
  q{run_pending('s')}, q{why(subscription => 's', key => '1')};

like(
	($node->psql('plain', 'CALL ruststream.wait_for()'))[2],
	qr/needs the name of a subscription.*HINT:  Pass a name/s,
	'plain: wait_for asks for a name');

# The database "postgres" gets no ruststream_derive.
$node->safe_psql('postgres', 'CREATE EXTENSION ruststream');
for my $database ('postgres', sort keys %install)
{
	my (undef, undef, $error) = $node->psql($database, <<'SQL');
BEGIN;
SELECT ruststream.subscribe('t', ruststream.create_queue('task'), NULL);
SELECT ruststream.why(subscription => 't');
SQL
	like($error, qr/HINT:  Name its queue instead/, "$database: why asks for the queue of a subscription");
}

# ------------------------------------------------------ the duration of retries

# The backoff doubles by default, and the jitter shortens each delay by up to a quarter.
my $retries = slurp_file("$source/docs/guide/tasks.md");
for my $case ([ 5, 'second' ], [ 10, 'minute' ], [ 20, 'hour' ])
{
	my ($attempts, $unit) = @$case;
	my $range = $node->safe_psql('extension', <<"SQL");
SELECT round(0.75 * sum(delay)) || ' to ' || round(sum(delay))
FROM generate_series(0, $attempts - 2) AS doublings,
	LATERAL (SELECT least(interval '$declared{retry_delay}' * 2 ^ doublings, '$declared{max_retry_delay}')) AS d (span),
	LATERAL (SELECT extract(epoch FROM span) / extract(epoch FROM interval '1 $unit')) AS u (delay)
SQL
	ok( $retries =~ /^\| $attempts \| $range ${unit}s \|$/m,
		"the guide says that $attempts attempts last $range ${unit}s");
}

# ----------------------------------------------------------------- a new option

my ($steps) = slurp_file("$source/CONTRIBUTING.md") =~ /^## Adding an option\n(.*?)^## /ms;
my ($first_page) = $steps =~ m{`(docs/\S+)`};
is(join(' ', grep { !-f "$source/$_" } $steps =~ m{`((?:src|docs)/\S+)`}g), '', 'the files of the steps exist');
my ($status_steps) = slurp_file("$source/CONTRIBUTING.md") =~ /^## Adding a column to the status\n(.*?)^## /ms
  or die 'CONTRIBUTING.md has no steps for a column of the status';
is(join(' ', grep { !-f "$source/$_" } $status_steps =~ m{`((?:src|docs|test)/\S+)`}g),
	'', '.. and so do those for a column of the status');
like(slurp_file("$source/$first_page"), qr/^\| setting \| default \|/m, 'their page has the table of options');

# Follow the first two steps.
my ($declaration, $new_column) = $steps =~ /^ +(retry_jitter \|.*?\n).*?`(retry_jitter .*?)`/ms;
my $input = PostgreSQL::Test::Utils::tempdir();
append_to_file("$input/options.txt", slurp_file("$source/src/options.txt") . $declaration);
append_to_file("$input/rows.sql", "\t-- \@OPTIONS\@\n");
my ($rows) = run_command([ 'awk', '-f', "$source/src/options.awk", "$input/options.txt", "$input/rows.sql" ]);
$node->safe_psql('postgres', 'CREATE DATABASE trial');
$node->safe_psql('trial',
	editable_script() =~ s/^\t\('group_name', 'text'.*?(?=\n\t\) AS o \(name, type)/$rows/msr =~
	  s/(?=-- The options, in any order)/$new_column, /r);
my (undef, $shown, $refused) = $node->psql('trial', <<'SQL');
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT FROM ruststream.subscribe('a', ruststream.create_queue('jobs'), NULL);
SELECT FROM ruststream.schedule('b', '1 h', 'tick', retry_jitter => '2 s');
SELECT retry_jitter FROM ruststream.subscriptions ORDER BY name;
SELECT ruststream.definitions();
SELECT ruststream.alter_subscription('a', retry_jitter => '2 h');
SQL
like(
	$shown,
	qr/^00:00:00\n00:00:02\n.*retry_jitter => '00:00:00'.*retry_jitter => '00:00:02'\)/ms,
	'a new option reaches the functions, the view and the definitions');
like($refused, qr/retry_jitter is out of range\nHINT:  Use an interval from 0 s to 1 h/, 'its range is checked');
my $arguments = q{SELECT proname, array_to_string(proargnames, ' ') FROM pg_proc
	WHERE pronamespace = 'ruststream'::regnamespace AND proname IN ('subscribe', 'schedule', 'alter_subscription')
	ORDER BY 1};
is( $node->safe_psql('trial', $arguments),
	$node->safe_psql($_, $arguments) =~ s/$/ retry_jitter/gmr,
	"$_: it moves no argument") for sort keys %install;

# ------------------------------------------------------------------- the grants

my $session = $node->open_session('extension', $node->safe_psql('postgres', 'SELECT current_user'));
sub column { return @{ $session->selectcol_arrayref($_[0]) }; }

sub calls
{
	return map { s{('[^']*')|--[^\n]*|/\*.*?\*/}{$1 // ''}gser =~ /\bruststream_internal\."?(\w+)"?\(/g } @_;
}

# The internal functions that each one calls with the privileges of its own caller, also in SQL that it generates.
my %callees;
push @{ $callees{ $_->[0] } }, calls($_->[1]) for @{ $session->selectall_arrayref(<<'SQL') };
SELECT proname, concat(pg_get_function_arguments(oid), CASE WHEN NOT prosecdef THEN prosrc END)
FROM pg_proc WHERE pronamespace = 'ruststream_internal'::regnamespace
SQL

my @called = calls(column(<<'SQL'));
SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace AND NOT prosecdef
UNION ALL SELECT prosrc FROM pg_proc WHERE oid IN (SELECT evtfoid FROM pg_event_trigger) AND NOT prosecdef
UNION ALL SELECT pg_get_viewdef(oid) FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relkind = 'v'
SQL

# C calls these only as the owner of our tables.
my %is_owners =
  map { $_ => 1 }
  qw(check_prunable failures_of has_target is_from_coordinator pause_schedule send_names single_run_id supervise_node
  wake_runs);

find(
	sub {
		$File::Find::prune = /^(?:build|node_modules|sql$)/;
		return unless -f && /\.(?:[ch]|sql|py|ts)$/ && $_ ne 'ruststream.sql';
		my $text = slurp_file($_) =~ s{/\*.*?\*/}{}gsr;

		push @called, grep { !$is_owners{$_} } $text =~ /\bruststream_internal\.(\w+)\(/g;
		# rs_call_own and rs_derive_call need no privilege for the function itself.
		push @called,
		  map { @{ $callees{$_} } } grep { !$is_owners{$_} } $text =~ /\b(?:rs_call_own|rs_derive_call)\(\s*"(\w+)"/g;
	},
	"$source/src");

my %is_needed;
while (defined(my $name = shift @called))
{
	push @called, @{ $callees{$name} } if $callees{$name} && !$is_needed{$name}++;
}
# Only the owner of the database may schedule commands without a further grant.
delete $is_needed{run_command};
# A role that creates a partition copies the table's triggers, and needs the privilege for their functions.
$is_needed{refuse_reopening} = 1;
my @granted = column(
	q{SELECT proname FROM pg_proc
	WHERE pronamespace = 'ruststream_internal'::regnamespace AND has_function_privilege('public', oid, 'EXECUTE')});
is(only_in([ keys %is_needed ], \@granted), '', 'an end.sql grants each function that a caller reaches');
is(only_in(\@granted, [ keys %is_needed ]), '', 'it grants no other');
is( join(
		' ',
		column(
			q{SELECT proname FROM pg_proc
	WHERE pronamespace = 'ruststream'::regnamespace AND NOT has_function_privilege('public', oid, 'EXECUTE')})),
	'',
	'it grants the whole interface');
is( join(
		' ',
		column(
			q{SELECT typname FROM pg_type
	WHERE typnamespace = 'ruststream_internal'::regnamespace AND has_type_privilege('public', oid, 'USAGE')
		AND NOT EXISTS (SELECT FROM pg_class WHERE reltype IN (pg_type.oid, typelem) AND relkind <> 'c')})),
	'',
	'it grants no internal type, except the row types of relations');

done_testing();
