# status and workers rarely search the server's foreign keys, because MariaDB opens every table for a search.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must);
use CountingProxy;
use JSON::PP;
use MysqlTest;
use Test::More;

my $TABLES = 50;

sub add_queue
{
	my ($name, @options) = @_;
	must('create-queue', $url, $name, @options);
	must('subscribe', $url, $name, $name, '--handler', 'DO 1');
	return;
}

sub refer
{
	my ($table, $queue, $rule) = @_;
	sql("CREATE TABLE $table (job BIGINT, FOREIGN KEY (job) REFERENCES $queue (id) ON DELETE $rule)");
	return;
}

# Return the number of tables that the server opens for one status.
sub opened_by_status
{
	my $opened = sub {
		my ($hits, $misses) = sql(q{SHOW GLOBAL STATUS LIKE 'Table\_open\_cache\_%s'}) =~ /(?:hits|misses)\s(\d+)/g;
		return $hits + $misses;
	};
	my $before = $opened->();
	must('status', $url);
	return $opened->() - $before;
}

must('install', $url);
add_queue($_) for qw(alone first second nulled first_);
add_queue('brief', qw(--retention 0));
refer(qw(first_z first CASCADE));
refer(qw(first_a first CASCADE));
refer(qw(second_a second CASCADE));
refer(qw(brief_a brief CASCADE));
refer('nulled_a', 'nulled', 'SET NULL');

my %named =
  map { $_->{subscription} => ($_->{explanation} // '') =~ /CASCADE would also delete rows of "(.*?)"/ ? $1 : '' }
  @{ decode_json(must('status', $url, '--json')) };
is_deeply(
	\%named,
	{
		alone => '',
		first => 'app.first_a',
		second => 'app.second_a',
		nulled => '',
		first_ => '',
		brief => 'app.brief_a'
	},
	'status warns each queue of its own cascading key');

my $before = opened_by_status();
sql(join ';', map { "CREATE TABLE other_$_ (id INT PRIMARY KEY)" } 1 .. $TABLES);
# A search reads two views of information_schema.
cmp_ok(opened_by_status() - $before, '<', 3 * $TABLES, 'status opens other tables for only one search');

# Each search for keys has one such statement.  The tasks outlast the interval between two checks of the schema.
my $SEARCH = qr/ruststream_privilege_probe/;
my $proxy = CountingProxy->new($server, before => sub { sleep 2 if $_[0] =~ $SEARCH });
must('create-queue', $url, qw(busy --retention 0));
must('subscribe', $url, qw(busy busy --workers 1 --handler), 'DO SLEEP(0.5)');
sql('INSERT INTO busy () VALUES ' . join ', ', ('()') x 14);
must('work', $proxy->url, qw(busy --drain));
is(scalar(grep { /$SEARCH/ } $proxy->take), 1, 'a worker does not soon repeat a slow search');

done_testing();
