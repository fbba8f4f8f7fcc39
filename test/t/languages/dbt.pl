# The package src/derive/dbt with dbt-postgres from PyPI, in a project that has the code of docs/views/guide.md.
use strict;
use warnings;

use File::Path qw(make_path);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my ($section) = slurp_file(source_dir() . '/docs/views/guide.md') =~ /^### dbt\n(.*?)^##/ms;
my ($packages, $by_day, $staging) = $section =~ /^```\w+\n(.*?)^```$/msg;
my $package = source_dir() . '/src/derive/dbt';
my $node = new_node('dbt', preload => 'views');
my $project = PostgreSQL::Test::Utils::tempdir();
my $environment = PostgreSQL::Test::Utils::tempdir();
my $python = "$environment/bin/python";

# dbt needs an older Python than the shared environment has.  Without a wheel, its parser would download from GitHub.
system_or_bail($ENV{RUSTSTREAM_DBT_PYTHON}, qw(-m venv), $environment);
system_or_bail($python,
	qw(-m pip install --quiet --no-cache-dir --no-compile --only-binary dbt-core-experimental-parser),
	'dbt-core>=1.12,<2', 'dbt-postgres>=1.11,<2');

# Import dbt only once, because that takes seconds.  Each line of input is a command, which gets its own process.
# Such a process leaves its semaphores to a helper, whose warning could land inside the line with the exit status.
local $ENV{PYTHONWARNINGS} = 'ignore:resource_tracker';
my ($input, $output) = ('', '');
my $runner = IPC::Run::start(
	[ $python, '-uc', <<'PYTHON' ], '<', \$input, '>&', \$output, init => sub { chdir $project or die $! });
import gc, os, sys
gc.disable()
import dbt.cli.main, dbt.adapters.postgres, dbt.task.run
for line in sys.stdin:
    if os.fork() == 0:
        os._exit(0 if dbt.cli.main.dbtRunner().invoke(line.split()).success else 1)
    print("exit status", os.waitstatus_to_exitcode(os.wait()[1]))
PYTHON

sql_connects_to($node, setup => 'SET search_path = mart, public');

sub write_file
{
	my ($name, $text) = @_;

	unlink "$project/$name";
	append_to_file("$project/$name", $text);
	return;
}

# Run dbt, and return its output.  Die unless it ends with this exit status.
sub dbt
{
	my ($arguments, $status) = @_;

	$status //= 0;
	($input, $output) = ("$arguments\n", '');
	$runner->pump until $output =~ /^exit status .*\n/m;
	die "dbt $arguments:\n$output" if $output !~ /^exit status $status$/m;
	return $output;
}

# Return the files of the derived models, which both a rebuild and a REFRESH replace.
sub files
{
	return [ map { sql("SELECT pg_relation_filenode('$_')") } qw(by_day by_year) ];
}

sub indexes
{
	return sql(
		q{SELECT regexp_replace(indexdef, 'INDEX .* USING ', '') FROM pg_indexes
		WHERE tablename = 'by_year' AND indexname ~ '^[0-9a-f]{32}$' ORDER BY 1});
}

sub readers
{
	return sql(q{SELECT r FROM unnest('{ann,bob}'::name[]) AS r WHERE has_table_privilege(r, 'by_year', 'SELECT')});
}

# Check that a new sale reaches the end of the chain without dbt.  The models multiply its amount by a factor.
sub follows
{
	my ($factor, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	sql("INSERT INTO sale (sold_at, amount) VALUES ('2020-03-01 12:00', 1); CALL ruststream.wait_for('by_year', '2 min')"
	);
	is(sql('SELECT amount FROM report'), sql("SELECT sum(amount) * $factor FROM sale"), $what);
	is( sql('SELECT subscription, owner, state FROM ruststream_internal.full_status ORDER BY 1'),
		"by_day|dbt|ok\nby_year|dbt|ok",
		'.. with one healthy subscription per model');
	return;
}

sql(<<'SQL');
CREATE ROLE app; CREATE ROLE dbt LOGIN; CREATE ROLE ann; CREATE ROLE bob;
GRANT CREATE ON DATABASE postgres TO dbt;
CREATE TABLE sale (sale_id serial PRIMARY KEY, sold_at timestamptz NOT NULL, amount numeric);
INSERT INTO sale (sold_at, amount) VALUES ('2020-03-02 12:00', 20);
ALTER TABLE sale OWNER TO app;
GRANT SELECT, TRIGGER ON sale TO dbt;
CREATE TABLE hook (id int GENERATED ALWAYS AS IDENTITY, name text);
GRANT INSERT ON hook TO dbt;
CREATE TABLE by_day (); -- in dbt's search path, unlike the model of that name
SQL

my $by_year = <<'JINJA';
{{ config(materialized='derived', meta={'derive': {'key': ['year'], 'retry_delay': '2 s', 'target_lag': '0'}},
    indexes=[{'columns': ['amount', 'year'], 'unique': true}], grants={'select': ['ann']},
    pre_hook="INSERT INTO hook (name) VALUES ('pre')",
    post_hook=["INSERT INTO hook (name) VALUES ('post')", after_commit("INSERT INTO hook (name) VALUES ('last')")]) }}
SELECT extract(year FROM day) AS year, sum(amount) AS amount FROM {{ ref('by_day') }} GROUP BY 1
JINJA

make_path("$project/models", "$project/vendor");
system_or_bail('cp', '-r', $package, "$project/vendor/ruststream");
write_file('dbt_project.yml',
	'{name: shop, profile: shop, flags: {send_anonymous_usage_stats: false, use_colors: false}}');
write_file('profiles.yml', <<"YAML");
shop:
  outputs:
    default: {type: postgres, host: "@{[ $node->host ]}", port: @{[ $node->port ]}, user: dbt, password: "", dbname: postgres, schema: mart, threads: 2}
YAML
write_file('packages.yml', $packages);
write_file('models/stg_sale.sql', $staging);
write_file('models/by_day.sql', $by_day);
write_file('models/by_year.sql', $by_year);
write_file('models/report.sql', "SELECT * FROM {{ ref('by_year') }}");
write_file('models/copy.sql', "{{ config(materialized='table') }} SELECT * FROM {{ ref('by_year') }}");
write_file('models/schema.yml', <<'YAML');
models:
  - name: by_day
    description: Sales per day
    config: {contract: {enforced: true}, persist_docs: {relation: true}}
    columns: [{name: day, data_type: date}, {name: amount, data_type: "numeric(20, 2)"}]
YAML
dbt('deps');

like(dbt('run', 1), qr/needs the extension ruststream_derive/, 'a run names the missing extension');
sql('CREATE EXTENSION ruststream_derive');

like(dbt('run --warn-error'), qr/by_day: a change of sale .*CREATE INDEX/, 'the first run names a missing index');
follows(1, 'it derives a chain above a staging view');
is(indexes(), 'CREATE UNIQUE btree (amount, year)', 'it creates indexes');
is(readers(), 'ann', 'it grants');
is(sql("SELECT obj_description('by_day'::regclass)"), 'Sales per day', 'it stores descriptions');
like(
	sql('SET ROLE dbt; SELECT ruststream.definitions()'),
	qr/by_day.*consistent => '?t/,
	'it passes the arguments of derive');

# Without a change
my $files = files();
my $offset = -s $node->logfile;
my $counters = 'SELECT subscription, delivered FROM ruststream_internal.full_status ORDER BY 1';
my $delivered = sql($counters);
write_file('models/by_day.sql', "$by_day -- only a comment");
dbt('run --warn-error');
is_deeply(files(), $files, 'the second run keeps the derived models');
unlike(
	slurp_file($node->logfile, $offset),
	qr/\b(?:REFRESH MAT|GRANT SELECT|(?:UNIQUE|DROP) INDEX|REPLACE VIEW)/i,
	'it repeats no DDL');
is(sql($counters), $delivered, 'it gives the workers nothing to compute');
is(sql("SELECT string_agg(name, ' ' ORDER BY id) FROM hook"), 'pre post last pre post last', 'hooks run each time');

# Changes that need no rebuild
$by_year = $by_year =~ s/'ann'/'bob'/r =~ s/'2 s'/'3 s'/r =~ s/, 'year'\], 'unique': true/], 'type': 'hash'/r;
write_file('models/by_year.sql', $by_year);
write_file('models/stg_sale.sql', $staging =~ s/amount/amount * 2 AS amount, sale_id/r);
sql('CREATE INDEX by_hand ON by_year (amount)');
dbt('run --warn-error');
is_deeply(files(), $files, 'a changed staging view and a changed configuration keep the derived models');
is(sql('SELECT amount FROM copy'), '42', 'a later model of the same run sees the new staging view');
follows(2, 'so do later changes');
is(indexes(), 'CREATE hash (amount)', 'indexes follow the configuration');
is(sql("SELECT to_regclass('by_hand')"), 'by_hand', 'other indexes stay');
is(readers(), 'bob', 'grants follow it');
is(sql("SELECT retry_delay FROM ruststream.subscriptions WHERE name = 'by_year'"), '00:00:03', 'and so do settings');
like(sql('SET ROLE dbt; SELECT ruststream.definitions()'), qr/target_lag => '00:00:00'/, 'meta can set target_lag');

# Failures
sql("SELECT ruststream.pause('by_day')");
like(dbt('run', 1), qr/paused/, 'a run fails if a model cannot catch up');
sql("SELECT ruststream.resume('by_day')");
write_file('models/by_day.sql', $by_day =~ s/GROUP BY/WHERE random() < 1 GROUP BY/r);
like(dbt('run', 1), qr/random/, 'a run fails if derive refuses the query');
write_file('models/by_day.sql', $by_day =~ s/AS amount/AS total/r);
like(dbt('run', 1), qr/enforced contract/, 'or if the query breaks its contract');
is_deeply(files(), $files, 'the old models stay');
follows(2, 'and are still derived');

# Rebuilds
write_file('models/by_day.sql', $by_day =~ s/sum\(amount\)/sum(amount * 3)/r);
dbt('run --warn-error');
follows(6, 'a plain run follows a changed query');

$files = files();
dbt('run --warn-error --full-refresh');
isnt(files()->[0], $files->[0], '--full-refresh rebuilds');
follows(6, 'and derives again');
is(indexes() . ', ' . readers(), 'CREATE hash (amount), bob', 'with indexes and grants');
like(
	sql('SET ROLE dbt; SELECT ruststream.definitions()'),
	qr/by_day.*consistent => '?t.*by_year.*target_lag => '00:00:00'.*retry_delay => '00:00:03'/s,
	'and with its options');

write_file('models/stg_sale.sql', $staging);
like(
	dbt('run --select stg_sale'),
	qr/by_day does not exist.*by_year does not exist/s,
	'dbt warns if it leaves derived models dropped');
dbt('run --warn-error');
follows(3, 'the next run restores them');

write_file('models/stg_sale.sql', $staging =~ s/stable_view/view/r);
like(dbt('run'), qr/Materialize stg_sale as stable_view/, 'dbt warns of an ordinary staging view');
follows(3, 'but derives the models that this view has dropped');

$runner->finish;
done_testing();
