# Random views over the tables a, b, c and d of views.sql, and random writes to those tables.  srand repeats them.
#
# Each view is deterministic, and has a unique key.  The tables have few rows and few values, so that most joins
# match some rows and miss others.  Each subquery has the three numeric columns p, q and r.
package RandomViews;

use strict;
use warnings;

use Exporter 'import';

our @EXPORT = qw(random_view random_write random_rows);

sub pick { return $_[ rand @_ ]; }
sub chance { return rand() < $_[0]; }

# Call one of several functions.  Each follows its weight.
sub one_of
{
	my @functions;
	while (my ($weight, $function) = splice @_, 0, 2) { push @functions, ($function) x $weight; }
	return pick(@functions)->();
}

# ---------------------------------------------------------------------- the writes

sub number { return pick(1, 1, 2, 2, 3, 3, 4, 'NULL'); }
sub name { return pick("'x'", "'xx'", "'yy'", 'NULL'); }

# The columns after id, each with a function that returns a value.
my %columns = (
	a => [ (map { [ $_, \&number ] } qw(g x parent)), [ name => \&name ] ],
	b => [ (map { [ $_, \&number ] } qw(a_id c_id v)), [ at => sub { pick("'2024-01-01 08:00'", "'2024-01-01 09:00'", "'2024-01-02'", 'NULL') } ],
		[ n => sub { pick(qw(1 1.0 2 2.00 NULL)) } ] ],
	c => [ (map { [ $_, \&number ] } qw(g x)), [ name => \&name ], (map { [ $_, \&number ] } qw(lo hi)),
		[ tags => sub { pick("'{}'", "'{1}'", "'{1,2}'", "'{3,NULL}'", 'NULL') } ] ],
	d => [ [ b_id => sub { chance(0.1) ? 5e9 : number() } ], [ a_id => sub { pick(1 .. 4) } ], [ v => \&number ] ]);

sub row
{
	my ($table, $id) = @_;
	return '(' . join(', ', $id, map { $_->[1]->() } @{ $columns{$table} }) . ')';
}

# Return statements that replace the rows of all tables.
sub random_rows
{
	return join '; ', map { my $table = $_; "DELETE FROM $table; INSERT INTO $table VALUES " . join ', ', map { row($table, $_) } 1 .. 4 } qw(a b c d);
}

# Return a statement that changes one of these tables.
sub random_write
{
	my $table = pick(@_);
	my ($id, $other) = (pick(1 .. 5), pick(1 .. 5));
	my $set = sub { my ($column, $value) = @{ pick(@{ $columns{$table} }) }; "UPDATE $table SET $column = " . $value->() };

	return one_of(
		3 => sub { "INSERT INTO $table VALUES @{[ row($table, $id) ]} ON CONFLICT DO NOTHING" },
		2 => sub { "DELETE FROM $table WHERE id = $id; INSERT INTO $table VALUES " . row($table, $id) },
		5 => sub { $set->() . " WHERE id = $id" },
		1 => sub { $set->() . " WHERE id IN ($id, $other)" },
		1 => sub { "UPDATE $table SET id = $other WHERE id = $id AND NOT EXISTS (SELECT FROM $table WHERE id = $other)" },
		1 => sub { "DELETE FROM $table WHERE id = $id" });
}

# ----------------------------------------------------------------------- the views

# The numbers that each table offers.  "@" stands for its alias.
my %values = (
	a => [ qw(@.id @.id @.g @.g @.x @.parent length(@.name)) ],
	b => [ qw(@.id @.a_id @.a_id @.c_id @.v @.n), 'extract(day FROM @.at)::int' ],
	c => [qw(@.id @.id @.g @.g @.x @.lo @.tags[1])],
	d => [qw(@.id @.b_id @.a_id @.a_id @.v)]);

# For the current view: the number of names so far, the tables that it may still add, and the views below it.
my ($names, $budget, @nested);
# The CTEs that the current query may read.
our @ctes;

# "Inputs" are the values of a query's own FROM, and "outer" ones those of the queries around it.
sub expression
{
	my ($inputs) = @_;
	my ($one, $other) = (pick(@$inputs), pick(@$inputs));

	return $one if chance(0.8);
	return pick("($one + $other) % 3", "$one % 2", "coalesce($one, 1)", "coalesce($one, $other)", "nullif($one, 2)",
		"CASE WHEN $one IS NULL THEN 2 ELSE $other END", "greatest($one, $other)");
}

# Return an expression for a select list.  Its result has no scale, so it does not matter which of two equal rows is kept.
sub output { return expression(@_) =~ s/^(.*\.n\b.*)/($1)::int/r; }

sub equality { return expression($_[0]) . ' = ' . expression($_[1]); }

sub comparison
{
	my ($left, $right) = @_;
	my ($one, $other) = (pick(@$left), pick(@$right));

	return equality($left, $right) if chance(0.75);
	return pick("$one < $other", "$one <> $other", "$one IS NOT DISTINCT FROM $other", "($one = $other OR $other IS NULL)",
		"($one = $other OR @{[ equality($left, $right) ]})", "$one IN ($other, 1)");
}

sub sublink_condition
{
	my ($inputs) = @_;
	my $not = pick('', 'NOT ');

	return one_of(
		3 => sub { "${not}EXISTS (@{[ query($inputs) ]})" },
		2 => sub { expression($inputs) . " ${not}IN (SELECT p FROM (@{[ query(chance(0.3) ? $inputs : []) ]}) s)" },
		1 => sub { $budget--; expression($inputs) . " ${not}IN (SELECT @{[ pick('a_id FROM d', 'id FROM c', 'v FROM b') ]})" },
		1 => sub { expression($inputs) . pick(' = ', ' < ') . scalar_sublink($inputs) });
}

sub scalar_sublink { return "(SELECT @{[ pick('min(p)', 'count(*)', 'sum(q)') ]} FROM (@{[ query($_[0]) ]}) s)"; }

sub filter
{
	my ($inputs) = @_;
	my $simple = pick(@$inputs) . pick(' IS NULL', ' IS NOT NULL', ' <> 1', ' < 3');

	return chance(0.5) ? $simple : comparison($inputs, $inputs) if $budget <= 0 || chance(0.4);
	return chance(0.8) ? sublink_condition($inputs) : "($simple OR @{[ sublink_condition($inputs) ]})";
}

# Return an item of FROM and its values.  A subquery may read the outer values.
sub item
{
	my ($outer) = @_;
	my $alias = 't' . ++$names;
	my $derived = sub { ("$_[0] $alias", [ map { "$alias.$_" } qw(p q r) ]) };

	return $derived->(pick(@ctes)) if @ctes && chance(0.4);
	return $derived->("LATERAL (@{[ query(chance(0.5) ? $outer : []) ]})") if $budget > 0 && chance(0.3);
	if ($budget > 0 && chance(0.08))
	{
		local @ctes;
		push @nested, "CREATE VIEW nested_$alias AS " . query([]);
		return $derived->("nested_$alias");
	}
	my $table = pick(qw(a b c d));
	my @values = map { s/@/$alias/gr } @{ $values{$table} };

	$budget--;
	return ("$table $alias", \@values) if $table ne 'c' || chance(0.8);
	return ("(c $alias @{[ pick('LEFT ', '') ]}JOIN unnest($alias.tags) ${alias}_tag ON true)", [ @values, ("${alias}_tag") x 4 ]);
}

# Return a FROM list and its values.
sub joined
{
	my ($outer) = @_;
	my ($from, $left) = item($outer);

	while ($budget > 0 && chance(0.6))
	{
		my $kind = pick('JOIN', 'JOIN', 'LEFT JOIN', 'LEFT JOIN', 'RIGHT JOIN', 'FULL JOIN');
		my $visible = $kind =~ /RIGHT|FULL/ ? $outer : [ @$outer, @$left ];
		my ($other, $right) = chance(0.15) ? joined($visible) : item($visible);
		my @on = $kind eq 'FULL JOIN' ? equality($left, $right) : comparison($left, $right);

		if ($from !~ /JOIN/ && $other !~ /JOIN/ && "$left->[0] $right->[0]" =~ /\.id .*\.id$/ && chance(0.3))
		{
			my $alias = 't' . ++$names;
			($from, $left) = ("($from $kind $other USING (id) AS $alias)", [ @$left, @$right, ("$alias.id") x 6 ]);
			next;
		}
		push @on, chance(0.6) ? comparison($left, $right) : filter([ @$left, @$right ]) while chance(0.25);
		($from, $left) = ("($from $kind $other ON @{[ join ' AND ', @on ]})", [ @$left, @$right ]);
	}
	return ($from, $left);
}

# Return the clauses FROM and WHERE, and their values.
sub body
{
	my ($outer) = @_;
	my ($from, $inputs) = joined($outer);
	my @where = @$outer && chance(0.9) ? comparison($inputs, $outer) : ();

	push @where, @$outer && chance(0.5) ? comparison($inputs, $outer) : filter($inputs) while chance(0.3);
	return ("FROM $from" . (@where ? ' WHERE ' . join ' AND ', @where : ''), $inputs);
}

sub aggregate { return pick('count(*)', map { "$_(@{[ output($_[0]) ]})" } qw(count min max sum)); }
sub having { return chance(0.25) ? ' HAVING count(*) ' . pick('= 1', '> 1', '< 3') : ''; }

sub window
{
	my ($partition, $inputs) = @_;
	return pick('rank()', 'count(*)', "sum(@{[ output($inputs) ]})") . " OVER ($partition ORDER BY @{[ pick(@$inputs) ]})";
}

# Return a query with the columns p, q and r.
sub query
{
	my ($outer) = @_;

	if ($budget > 1 && chance(0.15))
	{
		my $operation = pick('UNION', 'UNION ALL', 'UNION ALL', 'INTERSECT', 'EXCEPT', 'EXCEPT ALL');
		return "(@{[ query($outer) ]}) $operation (@{[ query($outer) ]})";
	}
	my ($body, $inputs) = body($outer);
	my ($p, $q, $r) = map { output($inputs) } 1 .. 3;
	my $list = sub { "$_[0] AS p, $_[1] AS q, $_[2] AS r" };
	my $order = 'ORDER BY 1, 2, 3';
	my $partition = pick("PARTITION BY $p", "PARTITION BY $p, $q", '');

	return one_of(
		4 => sub { "SELECT @{[ $list->($p, $q, pick($r, $r, 1, 2, @$outer ? output($outer) : ())) ]} $body" },
		1 => sub { "SELECT @{[ $list->($p, $q, $budget > 0 ? scalar_sublink($inputs) : $r) ]} $body" },
		1 => sub { "SELECT DISTINCT @{[ $list->($p, $q, $r) ]} $body" },
		2 => sub { "SELECT DISTINCT ON (1) @{[ $list->($p, $q, $r) ]} $body $order" },
		2 => sub { "SELECT @{[ $list->($p, $q, $r) ]} $body $order " . pick('LIMIT 1', 'LIMIT 2', 'OFFSET 1') },
		2 => sub { "SELECT @{[ $list->($p, $q, window($partition, $inputs)) ]} $body" },
		2 => sub { "SELECT @{[ $list->($p, $q, aggregate($inputs)) ]} $body GROUP BY 1, 2" . having() },
		2 => sub { "SELECT @{[ $list->($p, aggregate($inputs), aggregate($inputs)) ]} $body GROUP BY 1" . having() },
		1 => sub { "SELECT @{[ $list->($p, $q, aggregate($inputs)) ]} $body GROUP BY " . pick('ROLLUP (1, 2)', 'GROUPING SETS ((1), (2))') },
		1 => sub { "SELECT @{[ $list->(map { aggregate($inputs) } 1 .. 3) ]} $body" });
}

# Return the statements that create a view with this name and the views below it, and the columns of its key.
sub random_view
{
	my ($name) = @_;
	local @ctes;
	my @with;

	($names, $budget, @nested) = (0, pick(2, 3, 3, 4, 4, 5));
	while (@with < 2 && chance(0.15))
	{
		push @with, "cte$names AS " . pick('', 'MATERIALIZED ') . "(@{[ query([]) ]})";
		push @ctes, $with[-1] =~ /^(\w+)/;
		$names++;
	}
	my ($body, $inputs) = body([]);
	my ($k, $l) = map { output($inputs) } 1, 2;
	my $digest = 'hashtext(ROW(' . join(', ', map { output($inputs) } 1 .. 4) . ')::text)';
	my $extra = $budget > 0 && chance(0.5) ? scalar_sublink($inputs) : 0;
	my ($query, @key) = one_of(
		5 => sub { ("SELECT $k AS k, sum($digest), sum($extra) AS extra $body GROUP BY 1" . having(), 'k') },
		3 => sub { ("SELECT $k AS k, $l AS l, sum($digest), sum($extra) AS extra $body GROUP BY 1, 2" . having(), qw(k l)) },
		1 => sub { ("SELECT 'k' || $k || $l AS k, sum($digest) $body GROUP BY 1", 'k') },
		1 => sub { ("SELECT DISTINCT ON (1) $k AS k, $digest, $extra AS extra $body ORDER BY 1, 2, 3", 'k') },
		1 => sub { ("SELECT $k AS k, row_number() OVER (PARTITION BY $k ORDER BY $digest) AS l, $digest $body", qw(k l)) });

	$query = 'WITH ' . join(', ', @with) . " $query" if @with;
	return (join(";\n", @nested, "CREATE VIEW $name AS $query") =~ s/\bnested_/${name}_/gr, @key);
}

1;
