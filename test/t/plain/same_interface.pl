# Both editions must have the same interface, and neither may replace the other.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Return one line for each public routine, and for each column of a public table, view or type.
my $interface = <<'SQL';
SELECT concat_ws(' ', prokind, proname, '(' || pg_get_function_arguments(oid) || ')', pg_get_function_result(oid),
	CASE WHEN proisstrict THEN 'STRICT' END)
FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace
UNION ALL
SELECT concat_ws(' ', relkind, relname, attnum, attname, format_type(atttypid, atttypmod))
FROM pg_class AS c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0
WHERE relnamespace = 'ruststream'::regnamespace
UNION ALL
SELECT concat_ws(' ', typtype, typname, enumsortorder, enumlabel)
FROM pg_type AS t LEFT JOIN pg_enum ON enumtypid = t.oid
WHERE typnamespace = 'ruststream'::regnamespace
ORDER BY 1
SQL

my $script = slurp_file(plain_script());
my $node = new_node('same_interface', views => 1);

$node->safe_psql('postgres', $_) for 'CREATE ROLE app LOGIN', 'CREATE DATABASE plain OWNER app';
$node->safe_psql('plain', $script, extra_params => [ '-U', 'app' ]);

# Only C can take "any".
is_deeply(
	[ split /\n/, $node->safe_psql('plain', $interface) ],
	[ grep { !/^f autonomous .*"any"/ } split /\n/, $node->safe_psql('postgres', $interface) ],
	'both editions have the same signatures, defaults, strictness, types and columns');

like(
	($node->psql('postgres', $script))[2],
	qr/ERROR:  this database has the extension ruststream/,
	'the plain SQL edition does not replace the extension');
like(
	($node->psql('plain', 'CREATE EXTENSION ruststream_derive CASCADE'))[2],
	qr/has the plain SQL edition.*HINT: .*Move to the extension/s,
	'CREATE EXTENSION names the move');

done_testing();
