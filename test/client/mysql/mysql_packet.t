# A task or a publish that exceeds max_allowed_packet fails with the name of that setting.  The decode policy settles
# such a task.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must);
use MysqlTest;
use Test::More;

my $LIMIT = 32_768;
my $LARGE = q{JSON_OBJECT('csv', REPEAT('"', 20000))};    # only its text exceeds the limit
my $name = 'qa';

sub limit { return sql("SET GLOBAL max_allowed_packet = $_[0]"); }
sub outcomes { return sql("SELECT GROUP_CONCAT(IFNULL(outcome, 'open') ORDER BY id) FROM $name"); }
sub failures { return sql("SELECT id, message FROM ruststream_failure WHERE subscription = '$name'"); }

# Deliver a task that has a large value in this column, and a small task behind it.
sub deliver
{
	my ($column, $form, @subscription) = @_;

	must('create-queue', $url, ++$name, '--form', split q{ }, $form);
	must('subscribe', $url, $name, $name, qw(--retry-delay 1h), @subscription);
	sql("INSERT INTO $name ($column) VALUES ($LARGE), ('{}')");
	limit($LIMIT);
	work($name);
	limit('DEFAULT');
	return;
}

must('install', $url);
sql('CREATE TABLE sizes (bytes BIGINT)');

for my $column (qw(payload headers))
{
	my @handler = ('--handler', "INSERT INTO sizes VALUES (LENGTH(:$column))");

	for my $form ('row_lock', 'lease', 'advisory_lock --lock-key {id}')
	{
		deliver($column, $form, @handler, qw(--decode any --on-decode-error retry_after --on-error discard));
		is(outcomes(), 'open,completed', "$column, $form: only the small task completes");
		like(failures(), qr/\A1 .*max_allowed_packet.*\z/, '.. and the other one fails with the name of the setting');
	}
	sql("DELETE FROM sizes; UPDATE $name SET retry_after = '2001-01-01'");
	work($name);
	cmp_ok(sql('SELECT bytes FROM sizes'), '>', $LIMIT, '.. and its retry gets the whole value after a raise');

	deliver($column, 'lease', @handler);
	is(outcomes(), 'dead,completed', '.. but by default it becomes dead');
	is( sql("SELECT LENGTH(JSON_VALUE($column, '\$.csv')) IS NOT NULL OR LENGTH($column) > $LIMIT FROM $name WHERE id = 1"
		),
		1,
		'.. and keeps its value');
}

# MariaDB stores JSON as text, and sends it whatever the limit is.
for my $batch ([], [qw(--batch-size 2)])
{
	deliver(qw(payload lease --exec true), @$batch);
	is( outcomes(),
		$server->is_mariadb ? 'completed,completed' : 'dead,completed',
		"a program [@$batch] gets no empty payload");
}

limit($LIMIT);
for my $values ([ '"' . 'x' x $LIMIT . '"' ], [ '1', '--headers', '{"a": "' . 'x' x $LIMIT . '"}' ])
{
	my ($code, undef, $message) = run('publish', $url, $name, @$values);
	like("$code $message", qr/^[1-9].*larger than max_allowed_packet \($LIMIT bytes\)/, 'a large publish fails');
}
is(sql("SELECT COUNT(*) FROM $name"), 2, '.. and inserts nothing');
is(must('publish', $url, $name, '"' . 'x' x ($LIMIT - 300) . '"'), "3\n", 'a publish below the limit succeeds');

# MySQL needs more bytes to store this document than its text has.
like(
	join(q{ }, run('publish', $url, $name, '[' . '1,' x 15_000 . '1]')),
	$server->is_mariadb ? qr/^0 4/ : qr/^[1-9].*max_allowed_packet/,
	'a document that grows is stored or fails with the name');

done_testing();
