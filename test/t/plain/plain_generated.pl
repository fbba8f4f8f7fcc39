# The functions that the plain SQL edition generates: they qualify their names, and handle a batch as a set.
# This file also counts the calls that publish makes.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('generated', preload => 0, extension => 0);
my $sql = sub { return $node->safe_psql('postgres', $_[0], extra_params => [ '-U', 'app' ]) };

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; ALTER DATABASE postgres OWNER TO app');
$node->safe_psql('postgres', q{ALTER ROLE app SET track_functions = 'pl'});
$sql->(slurp_file(plain_script()));

# Generated code runs with the subscription's search path, which could replace each name without a schema.  These
# words belong to the grammar, so the search path cannot replace them.
my %is_syntax = map { $_ => 1 } qw(ALL AND ANY ARRAY AS BY CASE COALESCE CONTINUE ELSE ELSIF EXISTS FILTER FROM GREATEST
  IF IN JOIN LATERAL LEAST LIMIT MATERIALIZED NOT NULLIF ON OR OVER PERFORM RETURN ROW SELECT THEN USING VALUES WHEN WHERE);
my $builtin_types =
  $sql->(q{SELECT string_agg(typname, '|') FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace});
my $type_keyword = qr/(?:bigint|boolean|integer|interval)\b/;

# Return the functions, types and operators that a function's body would look up in the search path.
sub unqualified
{
	my ($code) = @_;
	my @found;

	$code =~
	  s{--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|OPERATOR\(pg_catalog\.[^)]+\)|<<\w+>>}{$& =~ /^"/ ? 'quoted' : ' '}gse;
	push @found, grep { !$is_syntax{ uc $_ } } $code =~ /(?<![.\w])(?<!AS )([a-z_]\w*)\(/gi;
	push @found, $code =~ /::\s*(?!$type_keyword)(\w++)(?!\.)/g;
	push @found, $code =~ /^\s*[a-z_]+ (?!$type_keyword)($builtin_types)(?:\[\])?(?:;| :=)/mg;

	# An assignment is no operator, and neither is the star of q.* or count(*).
	$code =~
	  s/\b(?:SET|DIAGNOSTICS|RAISE)\b.*?(?:;|\bWHERE\b)/$& =~ s{(?:SET|DIAGNOSTICS|USING|,)\s+[\w.]+\K=}{ }gr/gse;
	$code =~ s/:=|=>|\.\*|\(\*\)|SELECT \*|#variable_conflict//g;
	push @found, $code =~ m{[-+*/<>=~!@#%^&|?]+(?<!-(?=\d))}g;

	# These constructs imply an operator.
	push @found, $code =~ /\b(I?LIKE|BETWEEN|DISTINCT FROM|NULLIF|IN(?= \((?!SELECT)))\b/g;
	return @found;
}

# Check the templates with all their sections, and the functions of real subscriptions, because parts contain code too.
$sql->(<<'SQL');
CREATE FUNCTION one(payload text, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT ruststream.subscribe(form::text, ruststream.create_queue(form::text, form, partition_key => true,
	lock_key => CASE form WHEN 'advisory_lock' THEN 'key-{id}' END), 'one')
FROM unnest(enum_range(NULL::ruststream.form)) AS form;
SQL
my $templates = $sql->(<<'SQL');
SELECT ruststream_internal.fill(regexp_replace(body, '\[\[!?\w+:', '[[kept:', 'g'),
	(SELECT jsonb_object_agg(m[1], 'own.part') || '{"kept": true}' FROM regexp_matches(body, '\{(\w+)\}', 'g') AS m))
FROM ruststream_internal.templates()
SQL
my $generated = $sql->(q{SELECT prosrc FROM pg_proc WHERE proname ~ '^[a-z]+_[0-9]+$' AND prosrc ~ '^#variable'});
like($_, qr/OPERATOR\(pg_catalog\.=\)/, 'there is code to check') foreach $templates, $generated;
is(join(' ', unqualified($templates)), '', 'each section of each template qualifies its names');
is(join(' ', unqualified($generated)), '', 'the functions of subscriptions qualify their names');

my %defects = (
	'PERFORM 1,lower(d.id);' => 'lower',
	'PERFORM d.id::uuid;' => 'uuid',
	'IF d.attempt=1 THEN' => '=',
	'PERFORM d.attempt * 2;' => '*',
	q{PERFORM d.id IN (''a'');} => 'IN',
	"\n\tlast text;" => 'text',);
foreach my $defect (sort keys %defects)
{
	my $code = $sql->("SELECT ruststream_internal.fill('$defect', '{}')");
	is(join(' ', unqualified($code)), $defects{$defect}, "the check finds a planted $defects{$defect}");
}

# Batches with row locks.  A sequence counts the starts of task 3, because it survives a rollback.
$sql->(<<'SQL');
SELECT ruststream.create_queue('jobs');
CREATE SEQUENCE starts;
CREATE TABLE done (ids bigint[]);
CREATE FUNCTION many(tasks jobs[]) RETURNS ruststream.outcome[] LANGUAGE plpgsql AS $$
BEGIN
	PERFORM nextval('starts') FROM unnest(tasks) WHERE id = 3;
	INSERT INTO done SELECT array_agg(id) FROM unnest(tasks);
	UPDATE jobs SET payload = '"refused"' WHERE id IN (SELECT id FROM unnest(tasks) WHERE payload = '"spoil"');
	RETURN ARRAY(SELECT CASE payload WHEN '"dead"' THEN ruststream.dead_letter() ELSE ruststream.ack() END
		FROM unnest(tasks));
END $$;
ALTER TABLE jobs ADD CHECK (payload <> '"refused"' OR outcome <> 'completed');
SELECT ruststream.subscribe('jobs', 'jobs', 'many', batch_size => 5, transactional => false, max_attempts => 1);
SQL

# Deliver five tasks, of which the third has this payload.  Return the calls that read or change a single row.
sub deliver
{
	my ($payload) = @_;
	my $output = $sql->(<<"SQL");
SET client_min_messages = error;
TRUNCATE jobs, done;
ALTER SEQUENCE starts RESTART;
INSERT INTO jobs (id, payload) SELECT i, CASE i WHEN 3 THEN '"$payload"'::jsonb ELSE '0' END FROM generate_series(1, 5) AS i;
CREATE TEMP VIEW calls AS SELECT coalesce(sum(calls), 0) AS n FROM pg_stat_user_functions WHERE funcname ~ '^(read|operate)_[0-9]';
SELECT n AS before FROM calls \\gset
CALL ruststream.drain('jobs');
SELECT pg_stat_force_next_flush();
SELECT n - :before FROM calls;
SQL
	return (split /\n/, $output)[-1];
}
my $result = q{SELECT string_agg(outcome, ' ' ORDER BY id), (SELECT last_value FROM starts) FROM jobs};
my $third_is_dead = 'completed completed dead completed completed|1';

is(deliver('fine'), 0, 'a batch needs no statement for a single row');
is($sql->(q{SELECT ids, (SELECT count(*) FROM jobs WHERE outcome = 'completed') FROM done}),
	'{1,2,3,4,5}|5', 'the handler gets the rows in order, and all are acked');
is($sql->(q{SELECT acked FROM ruststream.stat_subscription WHERE subscription = 'jobs'}), 5, 'each ack is counted');
is(deliver('dead'), 1, 'only a row with another outcome needs its own statement');
is($sql->($result), $third_is_dead, 'each row gets its own outcome');
deliver('refused');
is($sql->($result), $third_is_dead, 'a row whose ack is refused starts once, and the other rows lose no attempt');
deliver('spoil');
is($sql->($result), $third_is_dead, 'the same holds if the handler has changed the row');

# The ack of a changed row would fail without the handler's write, but that row is not at fault.
$sql->(<<'SQL');
SELECT ruststream.create_queue('results');
ALTER TABLE results ADD result text, ADD CHECK (outcome <> 'completed' OR result IS NOT NULL);
CREATE FUNCTION fill(tasks results[]) RETURNS void LANGUAGE sql
	AS $$ UPDATE results SET result = 'ok' WHERE id IN (SELECT id FROM unnest(tasks) WHERE id <> 3) $$;
SELECT ruststream.subscribe('results', 'results', 'fill', batch_size => 5, transactional => false, max_attempts => 1);
INSERT INTO results (id) SELECT generate_series(1, 5);
CALL ruststream.drain('results');
SQL
is($sql->(q{SELECT string_agg(id::text, ' ') FROM results WHERE outcome IS DISTINCT FROM 'completed'}),
	'3', 'if only a row that the handler has left unchanged is refused, the changed rows complete');

# The same holds if the handler has made room in a unique index.
$sql->(<<'SQL');
SELECT ruststream.create_queue('latest');
CREATE UNIQUE INDEX ON latest ((id % 10)) WHERE outcome = 'completed';
CREATE FUNCTION make_room(tasks latest[]) RETURNS void LANGUAGE sql
	AS $$ DELETE FROM latest WHERE id IN (SELECT id + 10 FROM unnest(tasks) WHERE id <> 3) $$;
SELECT ruststream.subscribe('latest', 'latest', 'make_room', batch_size => 5,
	transactional => false, max_attempts => 1);
INSERT INTO latest (id, processed_at, outcome) SELECT generate_series(11, 15), now(), 'completed';
INSERT INTO latest (id) SELECT generate_series(1, 5);
CALL ruststream.drain('latest');
SQL
is($sql->(q{SELECT string_agg(id::text, ' ') FROM latest WHERE outcome IS DISTINCT FROM 'completed'}),
	'3', '.. and so do the rows whose ack needs a change of another row');

# The same holds if a constraint reads the handler's writes to another table.
$sql->(<<'SQL');
SELECT ruststream.create_queue('billed');
CREATE TABLE bill (id bigint);
CREATE FUNCTION has_bill(task bigint) RETURNS boolean RETURN EXISTS (SELECT FROM bill WHERE id = task);
ALTER TABLE billed ADD CHECK (outcome IS DISTINCT FROM 'completed' OR has_bill(id));
CREATE FUNCTION write_bills(tasks billed[]) RETURNS void LANGUAGE sql
	AS $$ INSERT INTO bill SELECT id FROM unnest(tasks) WHERE id <> 3 $$;
SELECT ruststream.subscribe('billed', 'billed', 'write_bills', batch_size => 5,
	transactional => false, max_attempts => 1);
INSERT INTO billed (id) SELECT generate_series(1, 5);
CALL ruststream.drain('billed');
SQL
is($sql->(q{SELECT string_agg(id::text, ' ') FROM billed WHERE outcome IS DISTINCT FROM 'completed'}),
	'3', '.. or of another table');

# Each call of a worker has a new state, and this batch takes a whole time slice.
$sql->(<<'SQL');
SELECT ruststream.create_queue('slow');
ALTER TABLE slow ADD CHECK (outcome IS DISTINCT FROM 'completed' OR id NOT IN (2, 4));
CREATE FUNCTION linger(tasks slow[]) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.11) WHERE cardinality(tasks) > 1';
SELECT ruststream.subscribe('slow', 'slow', 'linger', batch_size => 5, transactional => false, max_attempts => 1);
INSERT INTO slow (id) SELECT generate_series(1, 5);
SQL
$sql->(q{CALL ruststream.work('0 s', 'slow');} x 10);
is( $sql->(q{SELECT string_agg(outcome, ' ' ORDER BY id) FROM slow}),
	'completed dead completed dead completed',
	'the next call of work continues with single deliveries');

# These refusals depend on a write of the handler, so they cannot be repeated after the rollback.
$sql->(<<'SQL');
CREATE FUNCTION was_handled() RETURNS boolean RETURN EXISTS (SELECT FROM done WHERE 3 = ANY (ids));
ALTER TABLE jobs ADD CHECK (payload <> '"checked"' OR outcome <> 'completed' OR NOT was_handled());
SQL
deliver('checked');
is($sql->(q{SELECT string_agg(id::text, ' ') FROM jobs WHERE outcome IS DISTINCT FROM 'completed'}),
	'3', 'if no row is known to be at fault, single deliveries find it');
$sql->(<<'SQL');
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY own ON jobs USING (true)
	WITH CHECK (payload <> '"hidden"' OR outcome IS DISTINCT FROM 'completed' OR NOT was_handled());
SQL
deliver('hidden');
is($sql->($result), $third_is_dead, 'a row whose ack a policy refuses starts once');

is($sql->(<<'SQL'), 'completed', 'a delivery generates the functions that a tool has dropped');
CREATE FUNCTION accept(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT FROM ruststream.subscribe('tidied', ruststream.create_queue('tidied'), 'accept');
SELECT format('DROP FUNCTION %s', p.oid::regprocedure) FROM pg_proc AS p, ruststream_internal.subscription AS s
WHERE s.name = 'tidied' AND p.pronamespace = 'ruststream_internal'::regnamespace
	AND p.proname ~ ('^[a-z]+_' || s.id || '$') \gexec
INSERT INTO tidied (payload) VALUES ('1');
CALL ruststream.drain('tidied');
SELECT outcome FROM tidied;
SQL

is( $sql->(
		q{BEGIN; SELECT FROM ruststream.publish('row_lock', '{}', headers => '{"a": "b"}');
		SELECT string_agg(funcname, ' ' ORDER BY funcname) FROM pg_stat_xact_user_functions; COMMIT}),
	'citus_fence publish publishing',
	'an ordinary publish calls no further functions');

done_testing();
