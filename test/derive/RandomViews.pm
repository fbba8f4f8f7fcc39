# Random views over the tables a, b, c and d, and random writes to those tables.  srand repeats them.
#
# Each view is deterministic for a given clock.  The tables have few rows and few values, so that most joins match some
# rows and miss others.  Each subquery has the three numeric columns p, q and r.  In a view with windows or buckets of
# time, it also has a time t.
package RandomViews;

use strict;
use warnings;

use Exporter 'import';
use List::Util qw(uniq);

our @EXPORT = qw(create_tables primary_keys random_view random_write random_rows random_clock);

sub pick { return $_[ rand @_ ]; }
sub chance { return rand() < $_[0]; }

# Call one of several functions.  Each follows its weight.
sub one_of
{
	my @functions;
	while (my ($weight, $function) = splice @_, 0, 2) { push @functions, ($function) x $weight; }
	return pick(@functions)->();
}

# ----------------------------------------------------------------------- the times

# The rows and the clock of one view take their times from one season, so that rows often lie exactly on a bound.
my @seasons = (
	# Havana has the first hour of November 2 twice, from 04:00 and from 05:00 UTC.
	[
		map { "2025-11-$_" } '01 04:00',
		'01 04:30', '02 03:30', '02 04:00', '02 04:30', '02 05:00', '02 05:30', '03 04:30', '03 05:00'
	],
	# It skips the first hour of March 8, at 05:00 UTC.
	[
		map { "2026-03-$_" } '07 05:00',
		'07 05:30', '08 00:30', '08 01:00', '08 04:00', '08 05:00', '08 05:30', '09 04:00', '09 04:30'
	],
	# One month before each of the last days of March is February 28.
	[
		map { "2026-$_" } '02-28 06:00',
		'02-28 18:00', '03-01 00:00', '03-28 18:00', '03-29 06:00', '03-30 18:00', '03-31 06:00', '04-01 00:00'
	]);
my $season;

sub random_clock { return "'" . pick(@$season) . "+00'"; }

# Return a value for a column of any type of time.
sub moment { return chance(0.85) ? random_clock() : pick(('NULL') x 4, "'infinity'", "'-infinity'"); }

# ---------------------------------------------------------------------- the writes

sub create_tables
{
	return <<'SQL';
CREATE TABLE a (id int PRIMARY KEY, g int, x int, parent int, name text, at timestamptz);
CREATE TABLE b (id int PRIMARY KEY, a_id int, c_id int, v int, at timestamp, n numeric);
CREATE TABLE c (id int PRIMARY KEY, g int, x int, name varchar(10), lo int, hi int, tags int[], at date);
CREATE TABLE d (id int PRIMARY KEY, b_id bigint, a_id int NOT NULL, v int, at timestamptz NOT NULL);
CREATE INDEX ON a (at); CREATE INDEX ON b (at); CREATE INDEX ON c (at); CREATE INDEX ON d (at);
SQL
}

# Whether the current view is for tables without a primary key, which then get identical rows.
my $has_duplicates;

# Return statements that empty the tables, and add or drop their primary keys.
sub primary_keys
{
	my ($are_wanted) = @_;

	return
	  map { "TRUNCATE $_; ALTER TABLE $_ " . ($are_wanted ? 'ADD PRIMARY KEY (id)' : "DROP CONSTRAINT ${_}_pkey") }
	  qw(a b c d);
}

sub number { return pick(1, 1, 2, 2, 3, 3, 4, 'NULL'); }
sub name { return pick("'x'", "'xx'", "'yy'", 'NULL'); }

# The columns after id, each with a function that returns a value.
my %columns = (
	a => [ (map { [ $_, \&number ] } qw(g x parent)), [ name => \&name ], [ at => \&moment ] ],
	b =>
	  [ (map { [ $_, \&number ] } qw(a_id c_id v)), [ at => \&moment ], [ n => sub { pick(qw(1 1.0 2 2.00 NULL)) } ] ],
	c => [
		(map { [ $_, \&number ] } qw(g x)),
		[ name => \&name ],
		(map { [ $_, \&number ] } qw(lo hi)),
		[ tags => sub { pick("'{}'", "'{1}'", "'{1,2}'", "'{3,NULL}'", 'NULL') } ],
		[ at => \&moment ]
	],
	d => [
		[ b_id => sub { chance(0.1) ? 5e9 : number() } ],
		[ a_id => sub { pick(1 .. 4) } ],
		[ v => \&number ],
		[ at => \&random_clock ]
	]);

sub row
{
	my ($table, $id) = @_;
	return '(' . join(', ', $id, map { $_->[1]->() } @{ $columns{$table} }) . ')';
}

# Return statements that replace the rows of all tables.
sub random_rows
{
	return join '; ', map {
		my $table = $_;
		"DELETE FROM $table; INSERT INTO $table VALUES " . join ', ', map { row($table, $_) } 1 .. 4
	} qw(a b c d);
}

# Return a statement that changes one of these tables.
sub random_write
{
	my $table = pick(@_);
	my ($id, $other) = (pick(1 .. 5), pick(1 .. 5));
	my $set =
	  sub { my ($column, $value) = @{ pick(@{ $columns{$table} }) }; "UPDATE $table SET $column = " . $value->() };
	my $one_copy = "ctid = (SELECT ctid FROM $table WHERE id = $id ORDER BY ${table}::text LIMIT 1)";

	return pick(
		("INSERT INTO $table SELECT * FROM $table WHERE $one_copy") x 2,
		"DELETE FROM $table WHERE $one_copy",
		$set->() . " WHERE $one_copy") if $has_duplicates && chance(0.5);
	return one_of(
		3 => sub { "INSERT INTO $table VALUES @{[ row($table, $id) ]} ON CONFLICT DO NOTHING" },
		2 => sub { "DELETE FROM $table WHERE id = $id; INSERT INTO $table VALUES " . row($table, $id) },
		5 => sub { $set->() . " WHERE id = $id" },
		1 => sub { $set->() . " WHERE id IN ($id, $other)" },
		1 =>
		  sub { "UPDATE $table SET id = $other WHERE id = $id AND NOT EXISTS (SELECT FROM $table WHERE id = $other)" },
		1 => sub { "DELETE FROM $table WHERE id = $id" });
}

# ----------------------------------------------------------------------- the views

# The numbers that each table offers.  "@" stands for its alias.
my %values = (
	a => [qw(@.id @.id @.g @.g @.x @.parent length(@.name))],
	b => [ qw(@.id @.a_id @.a_id @.c_id @.v @.n), 'extract(day FROM @.at)::int' ],
	c => [qw(@.id @.id @.g @.g @.x @.lo @.tags[1])],
	d => [qw(@.id @.b_id @.a_id @.a_id @.v)]);

# For the current view: the number of names so far, the tables that it may still add, and the views below it.
my ($names, $budget, @nested);
# Whether it may have windows and buckets of time, and the time that each alias offers.
my ($has_windows, $has_buckets, %time_of);
# The number of windows that it may still add.  One that cannot be traced makes each periodic refresh recompute all keys.
my $windows;
# Whether its key fails for rows that it ignores.
my $has_guard;
# The CTEs that the current query may read.
our @ctes;

# "Inputs" are the values of a query's own FROM, and "outer" ones those of the queries around it.
sub expression
{
	my ($inputs) = @_;
	my ($one, $other) = (pick(@$inputs), pick(@$inputs));

	return "CASE WHEN @{[ time_window($inputs) ]} THEN $one ELSE @{[ pick($other, 1, 'NULL') ]} END"
	  if $windows > 0 && chance(0.03);
	return $one if chance(0.8);
	return pick(
		"($one + $other) % 3",
		"$one % 2",
		"coalesce($one, 1)",
		"coalesce($one, $other)",
		"nullif($one, 2)",
		"CASE WHEN $one IS NULL THEN 2 ELSE $other END",
		"greatest($one, $other)");
}

# Return the time of one of the tables or subqueries that offer these inputs.
sub time_column
{
	return pick(grep { defined } map { $time_of{ (/\b(t\d+)/)[0] } } @{ $_[0] });
}

sub bucket
{
	my $time = time_column(@_);
	my $unit = pick(qw('hour' 'day' 'day' 'day' 'week' 'month'));
	my $zone = pick(("'America/Havana'") x 3, "'UTC'", "'Pacific/Kiritimati'");
	my $local = "$time AT TIME ZONE $zone";

	return pick(
		("date_trunc($unit, $time)") x 3,
		"date_trunc($unit, $time, $zone)",
		"date_trunc($unit, $local)",
		"(date_trunc($unit, $local) AT TIME ZONE $zone)",
		"date_trunc($unit, $time)::date",
		"${time}::date",
		"date($time)",
		"($local)::date",
		map { "date_bin('@{[ pick('1 hour', '90 minutes', '1 day') ]}', $_, '@{[ pick(2001, 2040) ]}-01-01')" } $time,
		$local);
}

# Return a time that does not depend on the clock.
sub time_expression
{
	my ($one, $other) = map { time_column(@_) } 1, 2;

	return bucket(@_) if chance($has_buckets ? 0.4 : 0.1);
	return $one if chance(0.75);
	return pick(
		"coalesce($one, @{[ random_clock() ]})",
		"coalesce($one, $other)",
		"greatest($one, $other)",
		"($one + interval '1 day')",
		"($one AT TIME ZONE 'America/Havana')");
}

# Return an expression of the clock.
sub bound
{
	return pick(
		('now()') x 4,
		'current_timestamp',
		'localtimestamp',
		'current_date',
		'(current_date - 1)',
		'(SELECT now())',
		(map { "(now() - interval '$_')" } '1 hour', '1 day', '1 month'),
		"date_trunc('hour', now())",
		"date_trunc('day', now())",
		"(now() AT TIME ZONE 'America/Havana')");
}

# Return a condition that compares a time with the clock.
sub time_window
{
	my ($inputs) = @_;
	my ($time, $bound, $operator) = (time_expression($inputs), bound(), pick(qw(< <= > >= < <= > >= = <>)));

	$windows--;
	return one_of(
		12 => sub { "$time $operator $bound" },
		4 => sub { "$bound $operator $time" },
		3 => sub { "$time @{[ pick('', '', 'NOT ') ]}BETWEEN @{[ pick('', 'SYMMETRIC') ]} @{[ bound() ]} AND $bound" },
		2 => sub { "($time $operator $bound) IS " . pick('NOT TRUE', 'FALSE', 'NULL') },
		2 => sub { "($time $operator $bound OR @{[ pick(@$inputs) ]} = 1)" },
		1 => sub { "coalesce($time $operator $bound, true)" },
		1 => sub {
			pick(
				"$time IS DISTINCT FROM $bound",
				"$time IN ($bound, @{[ bound() ]})",
				"$time $operator least($bound, @{[ time_column($inputs) ]})",
				"$time $operator $bound - @{[ pick(@$inputs) ]} % 3 * interval '1 hour'",
				"$bound $operator @{[ random_clock() ]}");
		});
}

# Return an expression for a select list.  Its result has no scale, so it does not matter which of two equal rows is kept.
sub output { return expression(@_) =~ s/^(.*\.n\b.*)/($1)::bigint/r; }

sub equality { return expression($_[0]) . ' = ' . expression($_[1]); }

sub comparison
{
	my ($left, $right) = @_;
	my ($one, $other) = (pick(@$left), pick(@$right));

	return time_expression($left) . pick(' = ', ' = ', ' < ') . time_expression($right) if $has_buckets && chance(0.1);
	return equality($left, $right) if chance(0.75);
	return pick(
		"$one < $other",
		"$one <> $other",
		"$one IS NOT DISTINCT FROM $other",
		"($one = $other OR $other IS NULL)",
		"($one = $other OR @{[ equality($left, $right) ]})",
		"$one IN ($other, 1)");
}

sub sublink_condition
{
	my ($inputs) = @_;
	my $not = pick('', 'NOT ');

	return one_of(
		3 => sub { "${not}EXISTS (@{[ query($inputs) ]})" },
		2 => sub { expression($inputs) . " ${not}IN (SELECT p FROM (@{[ query(chance(0.3) ? $inputs : []) ]}) s)" },
		1 => sub {
			$budget--;
			expression($inputs) . " ${not}IN (SELECT @{[ pick('a_id FROM d', 'id FROM c', 'v FROM b') ]})";
		},
		1 => sub { expression($inputs) . pick(' = ', ' < ') . scalar_sublink($inputs) });
}

sub scalar_sublink { return "(SELECT @{[ pick('min(p)', 'count(*)', 'sum(q)') ]} FROM (@{[ query($_[0]) ]}) s)"; }

sub filter
{
	my ($inputs) = @_;
	my $simple = pick(@$inputs) . pick(' IS NULL', ' IS NOT NULL', ' <> 1', ' < 3');

	return time_window($inputs) if $windows > 0 && chance(0.4);
	return chance(0.5) ? $simple : comparison($inputs, $inputs) if $budget <= 0 || chance(0.4);
	return chance(0.8) ? sublink_condition($inputs) : "($simple OR @{[ sublink_condition($inputs) ]})";
}

# Return an item of FROM and its values.  A subquery may read the outer values.
sub item
{
	my ($outer) = @_;
	my $alias = 't' . ++$names;
	my $derived = sub {
		("$_[0] $alias", [ map { "$alias.$_" } qw(p q r) ])
	};

	$time_of{$alias} = "$alias.t";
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
	$time_of{$alias} = "$alias.at";
	return ("$table $alias", \@values) if $table ne 'c' || chance(0.8);
	return ("(c $alias @{[ pick('LEFT ', '') ]}JOIN unnest($alias.tags) ${alias}_tag ON true)",
		[ @values, ("${alias}_tag") x 4 ]);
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
		push @on, time_window(pick($left, $right)) if $windows > 0 && chance(0.15);
		($from, $left) = ("($from $kind $other ON @{[ join ' AND ', @on ]})", [ @$left, @$right ]);
	}
	return ($from, $left);
}

# Return an expression that fails for some rows, and a condition that excludes these rows.  The casts make the condition
# expensive, so that the planner evaluates a condition on the expression first.
sub guarded_expression
{
	my $value = output(@_);
	return ("(12 / (($value) - 2))", "($value)::text::numeric::text::numeric IS DISTINCT FROM 2");
}

# Return the clauses FROM and WHERE, and their values.  On request, also return an expression that needs this WHERE.
sub body
{
	my ($outer, $wants_guard) = @_;
	my ($from, $inputs) = joined($outer);
	my @where = @$outer && chance(0.9) ? comparison($inputs, $outer) : ();

	push @where, @$outer && chance(0.5) ? comparison($inputs, $outer) : filter($inputs) while chance(0.3);
	push @where, time_window($inputs) if $windows > 0 && chance(0.25);
	my ($guarded, @guard) = $wants_guard ? guarded_expression($inputs) : ();

	push @where, @guard;
	return ("FROM $from" . (@where ? ' WHERE ' . join ' AND ', @where : ''), $inputs, $guarded);
}

sub aggregate_filter { return $windows > 0 && chance(0.25) ? " FILTER (WHERE @{[ time_window(@_) ]})" : ''; }

sub aggregate
{
	return pick('count(*)', map { "$_(@{[ output(@_) ]})" } qw(count min max sum)) . aggregate_filter(@_);
}

sub having
{
	return " HAVING max(@{[ time_column(@_) ]}) > " . bound() if $windows > 0 && chance(0.03);
	return chance(0.25) ? ' HAVING count(*) ' . pick('= 1', '> 1', '< 3') : '';
}

sub window
{
	my ($partition, $inputs) = @_;
	return pick('rank()', 'count(*)', "sum(@{[ output($inputs) ]})")
	  . " OVER ($partition ORDER BY @{[ pick(@$inputs) ]})";
}

# Return a query with the columns p, q, r and perhaps t.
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
	my $t = ($has_windows || $has_buckets) && time_expression($inputs);
	my $list = sub { "$_[0] AS p, $_[1] AS q, $_[2] AS r" . ($t ? ", $t AS t" : '') };
	my $groups = sub { "$_[0] AS p, $_[1] AS q, $_[2] AS r" . ($t ? ", max($t) AS t" : '') };
	my $order = 'ORDER BY 1, 2, 3' . ($t ? ', 4' : '');
	my $partition = pick("PARTITION BY $p", "PARTITION BY $p, $q", '', $t ? "PARTITION BY $t" : ());

	return one_of(
		4 => sub { "SELECT @{[ $list->($p, $q, pick($r, $r, 1, 2, @$outer ? output($outer) : ())) ]} $body" },
		1 => sub { "SELECT @{[ $list->($p, $q, $budget > 0 ? scalar_sublink($inputs) : $r) ]} $body" },
		1 => sub { "SELECT DISTINCT @{[ $list->($p, $q, $r) ]} $body" },
		2 => sub { "SELECT DISTINCT ON (1) @{[ $list->($p, $q, $r) ]} $body $order" },
		2 => sub { "SELECT @{[ $list->($p, $q, $r) ]} $body $order " . pick('LIMIT 1', 'LIMIT 2', 'OFFSET 1') },
		2 => sub { "SELECT @{[ $list->($p, $q, window($partition, $inputs)) ]} $body" },
		2 => sub { "SELECT @{[ $groups->($p, $q, aggregate($inputs)) ]} $body GROUP BY 1, 2" . having($inputs) },
		2 => sub {
			"SELECT @{[ $groups->($p, aggregate($inputs), aggregate($inputs)) ]} $body GROUP BY 1" . having($inputs);
		},
		$t ? 3 : 0,
		sub {
			"SELECT @{[ $list->($p, aggregate($inputs), aggregate($inputs)) ]} $body GROUP BY "
			  . pick('1, 4', '1, 4', 'ROLLUP (4, 1)');
		},
		1 => sub {
			"SELECT @{[ $groups->($p, $q, aggregate($inputs)) ]} $body GROUP BY "
			  . pick('ROLLUP (1, 2)', 'GROUPING SETS ((1), (2))');
		},
		1 => sub { "SELECT @{[ $groups->(map { aggregate($inputs) } 1 .. 3) ]} $body" });
}

# Return a query for the top of a view, and the columns of a unique key.
sub keyed_query
{
	my ($body, $inputs, $guarded) = body([], $has_guard);
	my ($k, $l) = map { output($inputs) } 1, 2;

	$k = chance(0.8) ? bucket($inputs) : time_column($inputs) if $has_buckets;
	($k, $l) = ($l, $k) if $has_buckets && chance(0.15);
	($k, $l) = ($guarded, $k) if $guarded;
	my $digest = 'hashtext(ROW(' . join(', ', map { output($inputs) } 1 .. 4) . ')::text)';
	my $extra = $budget > 0 && chance(0.5) ? scalar_sublink($inputs) : 0;
	my $sums = "sum($digest)@{[ aggregate_filter($inputs) ]}, sum($extra) AS extra";

	return one_of(
		10 => sub { ("SELECT $k AS k, $sums $body GROUP BY 1" . having($inputs), ['k']) },
		6 => sub { ("SELECT $k AS k, $l AS l, $sums $body GROUP BY 1, 2" . having($inputs), [qw(k l)]) },
		2 => sub { ("SELECT 'k' || $k || $l AS k, sum($digest) $body GROUP BY 1", ['k']) },
		2 => sub { ("SELECT DISTINCT ON (1) $k AS k, $digest, $extra AS extra $body ORDER BY 1, 2, 3", ['k']) },
		2 => sub {
			("SELECT $k AS k, row_number() OVER (PARTITION BY $k ORDER BY $digest) AS l, $digest $body", [qw(k l)])
		},
		2 => sub {
			(   "SELECT k, l, grouping(k, l) AS m, sum(h) FROM (SELECT $k AS k, $l AS l, $digest AS h $body) s GROUP BY "
				  . pick('ROLLUP (k, l)', 'CUBE (k, l)'),
				[qw(k l m)])
		},
		1 =>
		  sub { ("SELECT $k AS k, 1 AS l, $sums $body GROUP BY 1 UNION ALL SELECT NULL, NULL, $sums $body", [qw(k l)]) }
		,
		1 => sub { ("SELECT $sums $body" . having($inputs), []) });
}

# Return a query like keyed_query, whose key the planner cannot carry to all tables.  It joins one subquery once or twice,
# by the key or by another column.  Two readers of a CTE often need different rows of it.
sub enclosing_query
{
	my ($from, $inputs) = do { $budget = 0; item([]) };
	my $k = $has_buckets ? bucket($inputs) : pick(@$inputs) =~ s/\.n$/.v/r;
	my $link = !$has_buckets && chance(0.5) ? $k : pick(@$inputs);
	my $inner = do { $budget = pick(1, 1, 2); query([]) };
	my ($with, $item) = chance(0.7) ? ("WITH shared AS ($inner) ", 'shared') : ('', "($inner)");
	my (@values, @where);

	for my $alias ('x', $with ? 'y' : ())
	{
		my $on = "$alias.@{[ pick(qw(p p p q)) ]} = " . (chance(0.8) ? $link : pick(@$inputs, @values));

		if (chance(0.2))
		{
			push @where, pick('', 'NOT ') . "EXISTS (SELECT FROM $item $alias WHERE $on)";
			next;
		}
		$from .= " @{[ pick(('LEFT') x 4, 'INNER', 'INNER', 'RIGHT', 'FULL') ]} JOIN $item $alias ON $on";
		push @values, map { "$alias.$_" } qw(p q r);
	}
	my $rest = "sum(hashtext(ROW(@{[ join ', ', @values ]})::text)) FROM $from"
	  . (@where ? ' WHERE ' . join ' AND ', @where : '');

	return ("${with}SELECT $k AS k, $rest GROUP BY 1", ['k']) if chance(0.7);
	return ("${with}SELECT $k AS k, @{[ output($inputs) ]} AS l, $rest GROUP BY 1, 2", [qw(k l)]);
}

# Return a query for the first rows of each parent, and its key if one is known.  It shows the subquery's side of the
# join, which is often, but not always, equal to the parent's.
sub lateral_query
{
	my ($from, $parent) = do { $budget = pick(0, 0, 2); joined([]) };
	my ($rows, $inputs) = do { $budget = pick(0, 0, 2); joined([]) };
	my ($p, $q, $r) = map { output($inputs) } 1 .. 3;
	my $link = sub {
		my $outer = chance(0.4) ? $parent->[0] : expression($parent);
		pick(("$_[0] = $outer", "$outer = $_[0]") x 4, "$_[0] <= $outer", "($_[0] = $outer OR $r = 1)");
	};
	my $on = join ' AND ', $link->($p), chance(0.3) ? $link->($q) : (), chance(0.2) ? filter($inputs) : ();
	my $body = "FROM $rows " . pick(('WHERE') x 6, map { "$_ JOIN (SELECT) one ON" } qw(INNER LEFT RIGHT)) . " $on";
	my $list = "$p AS p, $q AS q";
	my $first = 'ORDER BY 3, 2, 1 ' . pick('LIMIT 1', 'LIMIT 1', 'LIMIT 2', 'OFFSET 1');
	my $inner = pick(
		("SELECT $list, $r AS r $body $first") x 5,
		"SELECT DISTINCT ON (3) $list, $r AS r $body ORDER BY 3, 2, 1",
		"SELECT $list, @{[ window('', $inputs) ]} AS r $body",
		"SELECT $list, count(*) AS r $body GROUP BY @{[ pick('1, 2', 'ROLLUP (1, 2)') ]} $first");

	$from .= " @{[ pick('', '', 'LEFT ') ]}JOIN LATERAL ($inner) x ON " . pick(('true') x 4, 'x.p < 3', 'x.r < 3');
	return "SELECT x.*, @{[ output($parent) ]} AS o FROM $from" if chance(0.4);
	return ("SELECT x.p AS k, sum(hashtext(ROW(x.*)::text)) FROM $from GROUP BY 1", ['k']) if chance(0.6);
	return ("SELECT x.p AS k, x.q AS l, sum(x.r) FROM $from GROUP BY 1, 2", [qw(k l)]);
}

# Return a query whose rows need not be unique.  It tempts derive to infer a key that is none.
sub unkeyed_query
{
	return query([]) if chance(0.5);
	my ($body, $inputs) = body([]);
	my @columns = ((grep { /\.(?:id|p|q)$/ && chance(0.7) } uniq @$inputs), map { output($inputs) } 1, 2);

	return 'SELECT ' . join(', ', map { "$columns[$_] AS k$_" } keys @columns) . " $body";
}

# Return the statements that create the views below a view, the view's query, and its key if one is known.  The writes
# and the clock then use the times of this view.  If the first argument is true, the view and the writes make duplicates.
# The second asks for an enclosing_query, the third for a key that can fail, and the fourth for a lateral_query.
sub random_view
{
	local @ctes;
	my @with;

	($has_duplicates, my $is_enclosing, $has_guard, my $is_lateral) = @_;
	($has_windows, $has_buckets) = (chance(0.5), chance(0.3));
	$windows = $has_windows ? pick(1, 2, 2, 3, 6) : 0;
	$season = pick(@seasons, $seasons[0]);
	($names, $budget, @nested) = (0, $has_windows || $has_buckets ? pick(1, 1, 2, 2, 3, 4) : pick(2, 3, 3, 4, 4, 5));
	%time_of = ();
	if ($is_enclosing || $is_lateral)
	{
		my ($query, $key) = $is_lateral ? lateral_query() : enclosing_query();
		return ([@nested], $query, $key);
	}
	while (@with < 2 && chance(0.15))
	{
		push @with, "cte$names AS " . pick('', 'MATERIALIZED ') . "(@{[ query([]) ]})";
		push @ctes, $with[-1] =~ /^(\w+)/;
		$names++;
	}
	my ($query, $key) = chance($has_duplicates ? 0.15 : 0.85) ? keyed_query() : unkeyed_query();

	$query = 'WITH ' . join(', ', @with) . " $query" if @with;
	return ([@nested], $query, $key);
}

1;
