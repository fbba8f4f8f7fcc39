# The client on MariaDB or MySQL: a handler's text parameter has the effect of a quoted string in the server's shell.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must);
use MysqlTest;
use Test::More;

my $GENERATED = 25;

# The seed is fixed, so that each run has the same values.
srand 1;

sub pick { return $_[ rand @_ ]; }

sub digits
{
	return join '', map { int rand 10 } 1 .. $_[0];
}

sub fraction
{
	return pick('', map { '.' . digits($_) } @_);
}

sub number
{
	return
		pick('', '', '-', '+', ' ')
	  . digits(pick(1, 2, 9, 20))
	  . fraction(1, 2, 7, 20)
	  . pick(('') x 4, 'e2', 'E-3');
}
sub day { return sprintf '%d-%02d-%02d', 1990 + rand 40, 1 + rand 12, 1 + rand 28; }
sub clock { return sprintf('%02d:%02d:%02d', rand 24, rand 60, rand 60) . fraction(1, 3, 6, 9); }

sub moment
{
	return pick(day(), map { day() . $_ . clock() } ' ', ' ', 'T');
}

sub text
{
	my @pieces = (qw(a B ss % %Y %f _ ' " \\ 1 .5), ' ', "\xC3\x9F", "\xC3\xA4", "\xE4\xB8\xAD", "\xF0\x9F\x98\x81");
	return join '', map { pick(@pieces) } 0 .. rand 5;
}

# The server derives the type of a result from the types of the operands, and can round or cut the result to fit.
my @FOR_ALL = (
	':payload',
	'COLLATION(:payload)',
	'COERCIBILITY(:payload)',
	'COALESCE(:payload, 0)',
	'IF(n = 10, :payload, n)',
	':payload = t',
	':payload < t',
	'GREATEST(:payload, t)',
	'(SELECT MAX(:payload))',
	'(SELECT v FROM (SELECT :payload AS v UNION SELECT NULL) AS u WHERE v IS NOT NULL)');

# Each kind has a generator, some values near those of the table "known", and expressions.
my %KIND = (
	numbers => [
		\&number,
		[ '10', '10.40', '9.5', '0.40', '-0.4', '1.25', '.5', '1e-7', '9007199254740993', '' ],
		(   map { ("$_ >= :payload", "$_ = :payload", "$_ + :payload", ":payload * $_", ":payload / $_") }
			  qw(n d f 2 1.5)),
		(map { "$_(:payload)" } qw(- ABS CEILING FLOOR ROUND SIGN NOT SEC_TO_TIME FROM_UNIXTIME)),
		(map { "CAST(:payload AS $_)" } 'SIGNED', 'DOUBLE', 'DECIMAL(40, 10)'),
		':payload > 0',
		':payload % 3',
		':payload + :payload',
		'ROUND(:payload, 1)',
		'TRUNCATE(:payload, 3)',
		'FORMAT(:payload, 2)',
		'n BETWEEN 0 AND :payload',
		'n IN (:payload, 1)',
		'LEAST(n, :payload)',
		'CASE :payload WHEN 10 THEN 1 ELSE 0 END',
		'NULLIF(:payload, 10)',
		'(SELECT SUM(:payload))',
		'(SELECT AVG(:payload))',
		'at + INTERVAL :payload SECOND',
		'(SELECT COUNT(*) FROM known WHERE n >= :payload)'
	],
	dates => [
		\&moment,
		[ '2020-02-03', '2020-02-03 04:05:06', '2020-02-03 04:05:06.5', '20200203040506.5' ],
		(map { "$_(:payload)" } qw(DATE TIME TIMESTAMP MICROSECOND UNIX_TIMESTAMP TIME_TO_SEC LAST_DAY)),
		(map { "CAST(:payload AS $_)" } qw{DATE DATETIME DATETIME(6) TIME(6)}),
		(map { ("$_ = :payload", "$_ < :payload") } 'at', 'DATE(at)'),
		':payload + INTERVAL 1 DAY',
		':payload - INTERVAL 0.5 SECOND',
		'ADDTIME(at, :payload)',
		"ADDTIME(:payload, '1:00')",
		'TIMEDIFF(:payload, at)',
		'TIMESTAMPDIFF(MICROSECOND, at, :payload)',
		'LEAST(at, :payload)',
		"CONVERT_TZ(:payload, '+00:00', '+09:00')",
		"DATE_FORMAT(:payload, '%Y %T %f')",
		"STR_TO_DATE(:payload, '%Y-%m-%d %H:%i:%s.%f')",
		':payload + 0'
	],
	times => [
		\&clock,
		[ '04:05:06', '04:05:06.5', '-100:00:00.25' ],
		(map { "$_(:payload)" } qw(TIME MICROSECOND TIME_TO_SEC)),
		'CAST(:payload AS TIME(6))',
		'TIME(at) = :payload',
		'TIME(at) < :payload',
		'ADDTIME(at, :payload)',
		"SUBTIME(:payload, '1:00')",
		'TIMEDIFF(:payload, TIME(at))',
		'at + INTERVAL :payload HOUR_MICROSECOND'
	],
	texts => [
		\&text,
		[ '', ' ', 'SS', 'ss ', "\xC3\x9F", 'NULL', '%', '%Y-%m-%d', '%H:%i:%s.%f', 'x' x 600 ],
		(map { "$_(:payload)" } qw(LENGTH CHAR_LENGTH HEX UPPER REVERSE QUOTE JSON_QUOTE JSON_ARRAY ISNULL)),
		":payload = 'ss'",
		":payload IN ('a', 'SS')",
		't LIKE :payload',
		":payload LIKE '%s%'",
		'CONCAT(t, :payload)',
		"REPLACE(:payload, 'a', t)",
		'LOCATE(:payload, t)',
		'DATE_FORMAT(at, :payload)',
		':payload + 0.5',
		"STR_TO_DATE('2020-02-03', :payload)",
		':payload COLLATE utf8mb4_bin = t'
	]);

sub quoted { return "'" . ($_[0] =~ s/(['\\])/$1$1/gr) . "'"; }

# Return statements that store the result of each expression.  IGNORE accepts the warnings about invalid values.
sub statements
{
	my ($table, @expressions) = @_;
	return join ';', map { "INSERT IGNORE INTO $table SELECT :id, $_, $expressions[$_] FROM known" } keys @expressions;
}

# The server runs init_connect only for ordinary accounts.
sql('CREATE USER worker@localhost; GRANT ALL ON app.* TO worker@localhost');
for my $kind (sort keys %KIND)
{
	my ($generate, $chosen, @expressions) = @{ $KIND{$kind} };
	my @values = map { quoted($_) } @$chosen, map { $generate->() } 1 .. $GENERATED;

	push @expressions, @FOR_ALL;
	for my $collation ('', 'utf8mb4_unicode_ci')
	{
		my $names = $collation && "SET NAMES utf8mb4 COLLATE $collation";
		my $script = statements('of_shell', @expressions);

		new_queue('row_lock', qw(--retry-after retry_after));
		sql(    "SET GLOBAL init_connect = '$names'; ALTER TABLE jobs MODIFY payload TEXT CHARSET utf8mb4;"
			  . 'CREATE TABLE known (n INT, d DECIMAL(10, 2), f DOUBLE, at DATETIME(6), t VARCHAR(9) COLLATE utf8mb4_bin);'
			  . "INSERT INTO known VALUES (10, 10.40, 0.4, '2020-02-03 04:05:06.5', 'ss');"
			  . 'CREATE TABLE of_shell (id INT, expression INT, result BLOB, PRIMARY KEY (id, expression));'
			  . 'CREATE TABLE of_worker LIKE of_shell; INSERT INTO jobs (id, payload) VALUES '
			  . join(',', map { "($_, $values[$_ - 1])" } 1 .. @values));
		sql(join ';', $names || (),
			'BEGIN', (map { $script =~ s/:id/$_/gr =~ s/:payload/$values[$_ - 1]/gr } 1 .. @values), 'COMMIT');
		subscribe(statements('of_worker', @expressions), qw(--retry-delay 1h));
		must('work', $server->url('worker'), '--drain');

		is( sql('SELECT COUNT(*) FROM of_shell JOIN of_worker USING (id, expression)'),
			@values * @expressions,
			"$kind, " . ($collation || 'the default collation') . ': the shell and the worker evaluate each expression'
		) or diag(sql('SELECT message FROM ruststream_failure'));
		my $differences = sql(
			'SELECT id, expression, s.result, w.result FROM of_shell AS s JOIN of_worker AS w USING (id, expression)'
			  . ' WHERE NOT s.result <=> w.result ORDER BY expression, id');
		is($differences =~ s/^(\d+) (\d+)/$expressions[$2] with $values[$1 - 1]:/mgr, '', '.. with the same results');
	}
}

done_testing();
