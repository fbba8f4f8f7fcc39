# Random views with aggregates that can have partial aggregates, and random writes to the tables of partials.sql.  srand repeats them.
#
# Each view is deterministic as text.  So it removes the scale from a numeric key, minimum or maximum, for which
# PostgreSQL may return any of several equal values.
package RandomAggregates;

use strict;
use warnings;

use Exporter 'import';
use List::Util qw(uniq);

our @EXPORT = qw(pick chance new_rows random_clock random_write random_view);

sub pick { return $_[ rand @_ ]; }
sub chance { return rand() < $_[0]; }

# ---------------------------------------------------------------------- the writes

sub literals
{
	return [ map { $_ eq 'NULL' ? $_ : "'$_'" } @_ ];
}

my $numbers = literals(qw(1 1 2 2 3 3 4 NULL));
my @finite = qw(1 1.0 2 2.50 -2.5 0 0.000 0.1234567890123456789012345 NULL);
my $amounts = literals((@finite) x 3, qw(1e30 NaN Infinity -Infinity));
my $prices = literals(qw(1 17.25 999.99 0.01));
my $rates = literals(qw(0 0.04 0.1));
my $words = literals(qw(x x up up yy NULL));
my $times = literals(qw(2030-01-01 2030-01-02 2030-02-01 2030-02-03 2031-01-01 infinity NULL));
my @common = (g => $numbers, e => literals(qw(sad fine glad NULL)), s => $words, at => $times);

# Each table has its number of rows, and the values of each column.  The first column counts the rows, unless it has values.
my %tables = (
	a => [ 5, id => undef, @common, v => $numbers, n => $amounts ],
	b => [ 7, id => undef, @common, v => $numbers, n => $amounts ],
	c =>
	  [ 8, id => $numbers, @common, v => literals(qw(1 2 3 -1 4000000000 NULL)), n => literals((@finite) x 2, 'NaN') ],
	task => [ 8, id => undef, status => $words, parent => $numbers, created_at => $times ],
	account => [ 3, id => undef, name => $words ],
	posting => [ 9, id => undef, account_id => $numbers, amount => $amounts ],
	post => [ 4, id => undef, title => $words ],
	likes => [ 6, id => undef, post_id => $numbers, kind => $words ],
	comment => [ 8, post_id => $numbers, score => $numbers ],
	region => [ 2, r_regionkey => undef, r_name => literals(('ASIA') x 7, 'EUROPE') ],
	nation => [ 2, n_nationkey => undef, n_name => $words, n_regionkey => [ 1, 2 ] ],
	supplier => [ 4, s_suppkey => undef, s_nationkey => [ 1, 2 ] ],
	customer => [ 4, c_custkey => undef, c_nationkey => [ 1, 2 ] ],
	orders =>
	  [ 4, o_orderkey => undef, o_custkey => [ 1 .. 4 ], o_orderdate => literals(('1994-01-01') x 5, '1995-01-01') ],
	lineitem => [
		30,
		id => undef,
		l_orderkey => [ 1 .. 4 ],
		l_suppkey => [ 1 .. 4 ],
		l_quantity => $numbers,
		l_extendedprice => $prices,
		l_discount => $rates,
		l_tax => $rates,
		l_returnflag => $words,
		l_linestatus => literals(qw(F O)),
		l_shipdate => literals(('1998-09-02') x 3, '1998-09-03')
	]);

sub random_clock { return pick(@{ literals(qw(2030-01-01 2030-01-02 2030-01-20 2030-02-01 2030-02-03 2030-03-01)) }); }

# Return an INSERT of the rows with these numbers.  In a table without a key, equal numbers give equal rows.
sub insert
{
	my ($table, @numbers) = @_;
	my (undef, %values) = @{ $tables{$table} };
	my @columns = sort keys %values;
	my %rows = map {
		my $number = $_;
		$number => join ', ', map { $values{$_} ? pick(@{ $values{$_} }) : $number } @columns
	} @numbers;

	return
	  "INSERT INTO $table (@{[ join ', ', @columns ]}) VALUES @{[ join ', ', map { qq{($rows{$_})} } @numbers ]} ON CONFLICT DO NOTHING";
}

sub new_rows
{
	return join '; ', map { "DELETE FROM $_; " . insert($_, 1 .. $tables{$_}[0]) } @_;
}

# Return statements that change one of these tables.  They may violate its primary key.
sub random_write
{
	my $table = pick(@_);
	my ($size, %values) = @{ $tables{$table} };
	my $value = sub { pick(@{ $values{ $_[0] } // [ 1 .. $size + 1 ] }) };
	my ($first, $changed, $other) = ($tables{$table}[1], map { pick(sort keys %values) } 1, 2);
	my $where = sub { "WHERE $_[0] IS NOT DISTINCT FROM " . $value->($_[0]) };
	my $update = "UPDATE $table SET $changed = " . $value->($changed);

	return pick(
		(insert($table, $values{$first} ? (1) x pick(1, 2) : 1 .. $size)) x 4,
		("$update " . $where->($first)) x 6,
		("$update " . $where->($other)) x 2,
		("DELETE FROM $table " . $where->($first)) x 2,
		"UPDATE $table SET $changed = $changed",
		new_rows($table));
}

# ----------------------------------------------------------------------- the views

# For the current view: the number of names so far, the subqueries that it may still add, its CTEs, and the views below it.
my ($names, $budget, @ctes, @nested);
# The prefix of those views.
my $prefix;

# A test can ask for more views with one feature: view, distinct, unnest, rollup or clock.
our $favorite = '';
# A test sets this if it controls the clock of the runs.
our $has_clock;

sub often { return $_[0] eq $favorite ? 0.8 : $_[1]; }

# Return a view or a subquery that has the columns of a table, and no aggregate.
sub simple_view
{
	my ($table) = @_;
	my $name = "${prefix}_s" . ++$names;
	my $join = chance(0.25) ? pick('JOIN', 'LEFT JOIN') . ' a y ON y.id = x.g' : '';
	my $v = $join ? pick('y.v', 'coalesce(y.v, 2)') : pick(('x.v') x 3, 'x.g', '2', 'coalesce(x.v, 1)');
	my $query = "SELECT x.id, x.g, $v AS v, x.n, x.e, x.s, x.at FROM $table x $join WHERE "
	  . pick('x.id <> 2', 'x.v IS DISTINCT FROM 1', 'true');

	return "($query)" if chance(0.5);
	push @nested, "CREATE VIEW $name AS $query";
	return $name;
}

sub unnest
{
	return pick(
		"unnest(ARRAY[@{[ integer(@_) ]}, @{[ integer(@_) ]}])",
		"unnest(array_remove(ARRAY[@{[ integer(@_) ]}::bigint], 2::bigint))");
}

# An "item" is a table or a subquery in FROM.  It has its SQL, its alias, and the names of its columns of each kind.
sub table
{
	my $alias = 't' . ++$names;
	my $table = $_[0] // pick(qw(a b c));

	# The caller that names a table needs its primary key.
	$table = simple_view($table) while !@_ && chance($table =~ /^\w$/ ? often('view', 0.12) : 0.2);
	return { sql => "$table $alias", alias => $alias, is_table => 1, integers => [qw(id g g v)] };
}

# Return an item with aggregates, which has the unique column g, the integer v and the numeric n.
sub subquery
{
	my ($from, @items) = from();
	my $query =
	  "SELECT @{[ integer(@items) ]} AS g, @{[ count(@items) ]} AS v, @{[ sum(@items) ]} AS n FROM $from GROUP BY 1"
	  . having(@items);
	my $alias = 't' . ++$names;
	my $kind = pick(qw(inline inline cte view));

	push @ctes, "cte_$alias AS @{[ pick('', 'MATERIALIZED') ]} ($query)" if $kind eq 'cte';
	push @nested, "CREATE VIEW ${prefix}_$alias AS @{[ with($query) ]}" if $kind eq 'view';
	return {
		sql => { inline => "($query)", cte => "cte_$alias", view => "${prefix}_$alias" }->{$kind} . " $alias",
		alias => $alias,
		integers => [qw(g g v)]
	};
}

sub with { return (@ctes ? 'WITH ' . join(', ', @ctes) . ' ' : '') . $_[0]; }
sub column { return pick(@_[ 1 .. $#_ ])->{alias} . ".$_[0]"; }

sub tables
{
	return grep { $_->{is_table} } @_;
}

sub integer_column
{
	my $item = pick(@_);

	return $item->{merged} && chance(0.5) ? $item->{merged} : "$item->{alias}." . pick(@{ $item->{integers} });
}

sub integer
{
	my ($one, $other) = map { integer_column(@_) } 1, 2;

	return chance(0.7) ? $one : pick(
		"($one % 2)",
		"coalesce($one, 1)",
		"coalesce($one, $other)",
		"nullif($one, 2)",
		"($one + $other)",
		"CASE $one WHEN 1 THEN $other ELSE 2 END",
		"CASE WHEN $one IS NULL THEN 3 END",
		"length(@{[ column('s', tables(@_)) ]})");
}

sub numeric
{
	my ($one, $other) = map { column('n', @_) } 1, 2;

	return chance(0.6)
	  ? $one
	  : pick("($one * $other)", "($one / 3)", "coalesce($one, 0.50)", "($one - @{[ integer(@_) ]})", "round($one, 1)");
}

sub condition
{
	my ($one, $other) = map { integer(@_) } 1, 2;
	my $alias = 't' . ++$names;

	return pick(
		"$one <> 2",
		"$one IS DISTINCT FROM 1",
		"$one IS NOT NULL",
		"$one <= $other",
		"($one IS NULL OR $other > 1)",
		"$one IN (1, 2, 3)",
		numeric(@_) . ' > 0',
		column('e', tables(@_)) . " IS DISTINCT FROM 'sad'",
		column('s', tables(@_)) . " <> 'yy'",
		chance(0.5)
		? pick(
			"EXISTS (SELECT FROM c $alias WHERE $alias.g = $one)",
			"$one IN (SELECT g FROM a)",
			"$one <= (SELECT count(*) FROM b $alias WHERE $alias.g >= $other)")
		: ());
}

# Return a condition on the clock.
sub bound
{
	my $at = column('at', tables(@_));
	my $now = pick('now()', 'localtimestamp', 'current_date', '(SELECT now())', "nullif(current_date, '2030-01-20')");

	return pick(
		"$at > $now - interval '1 day'",
		"$now <= $at",
		"$at < $now + interval '1 month'",
		"$at BETWEEN $now - interval '1 month' AND $now + interval '1 day'",
		"${at}::date <> $now");
}

sub filter { return chance(0.25) ? ' FILTER (WHERE ' . condition(@_) . ')' : ''; }

sub count
{
	return 'count(' . pick('*', '*', integer(@_), numeric(@_), column(pick(qw(e s)), tables(@_))) . ')' . filter(@_);
}

sub sum
{
	return
		pick(qw(sum sum avg)) . '('
	  . pick(numeric(@_), numeric(@_), integer(@_), chance(0.2) ? '1.5' : ()) . ')'
	  . filter(@_);
}

sub having
{
	return chance(0.2) ? ' HAVING ' . pick(count(@_) . ' > 0', 'count(*) <> 2', sum(@_) . ' IS DISTINCT FROM 1') : '';
}

sub aggregate
{
	my $extreme = pick(qw(min max));

	return pick('count(DISTINCT ' . pick(integer(@_), numeric(@_), column(pick(qw(e s)), tables(@_))),
		'sum(DISTINCT ' . integer(@_))
	  . ')'
	  . filter(@_)
	  if chance(often('distinct', 0.12));
	return count(@_) if chance(0.3);
	return sum(@_) if chance(0.6);
	return "trim_scale($extreme(@{[ numeric(@_) ]})@{[ filter(@_) ]})" if chance(0.25);
	return "$extreme(@{[ pick(integer(@_), map { column($_, tables(@_)) } qw(s at)) ]})" . filter(@_);
}

# Return some items, but mostly one table, because the aggregates beside an outer join must not read more.
sub aggregated { return chance(0.6) ? pick(tables(@_)) : @_; }

sub join_condition
{
	my ($new, @old) = @_;
	my $kind = $new->{is_table} && chance(0.2) ? pick(qw(e s n)) : undef;

	return $kind
	  ? "$new->{alias}.$kind = " . column($kind, tables(@old))
	  : integer_column($new) . ' = ' . integer_column(@old);
}

# Return a FROM with its WHERE, and its items.  It begins with the given table.
sub from
{
	my @items = table(@_);
	my $sql = $items[0]{sql};
	my @kinds = chance(0.5) ? 'JOIN' : ('JOIN', 'LEFT JOIN', 'LEFT JOIN', 'RIGHT JOIN', 'FULL JOIN');

	for my $position (1 .. pick(0, 0, 1, 1, 1, 2))
	{
		my $item = chance(0.15) && $budget-- > 0 ? subquery() : table();
		my $kind = pick(@kinds);

		if ($position == 1 && chance(0.3))
		{
			$sql .= " $kind $item->{sql} USING (g) AS $item->{alias}_both";
			push @items, { %$item, merged => "$item->{alias}_both.g" };
			next;
		}
		$sql = ($position > 1 && chance(0.4) ? "$item->{sql} $kind ($sql)" : "$sql $kind $item->{sql}") . ' ON '
		  . join_condition($item, @items);
		push @items, $item;
		$sql .= ' AND ' . condition(chance(0.5) && $item->{is_table} ? $item : @items) if chance(0.25);
	}
	if (chance(often('unnest', 0.15) / 2))
	{
		my $alias = 't' . ++$names;

		$sql .= ", @{[ unnest(pick(tables(@items))) ]} $alias (element)";
		$items[0] = { %{ $items[0] }, merged => "$alias.element" };
	}
	return (
		"$sql WHERE "
		  . (chance(0.35) ? condition(@items) : 'true')
		  . ($has_clock && chance(often('clock', 0.2)) ? ' AND ' . bound(@items) : ''),
		@items);
}

sub group
{
	my $at = column('at', tables(@_));

	return pick(
		(map { integer(@_) } 1 .. 4),
		(map { column($_, tables(@_)) } qw(e s)),
		column('n', @_),
		"date_trunc('month', $at)",
		'(' . integer(@_) . ' > 1)');
}

sub named
{
	my ($letter, $number) = (shift, 0);
	return map { "$_ AS $letter" . ++$number } @_;
}

# Return a subquery in the list of a query that offers this value.
sub scalar_subquery
{
	my ($outer) = @_;
	my ($from, @items) = from();
	my $correlation =
	  chance(0.85) ? ' AND ' . integer(@items) . ' ' . pick(qw(= = = <), 'IS NOT DISTINCT FROM') . " $outer" : '';

	return "(SELECT @{[ aggregate(aggregated(@items)) ]} FROM $from$correlation)";
}

# Each of these returns a query, and the number of its first columns that are its key.
sub grouped_query
{
	my $has_primary_key = chance(0.25);
	my ($from, @items) = from($has_primary_key ? 'a' : ());
	my @groups = $has_primary_key ? "$items[0]{alias}.id" : uniq map { group(@items) } 1 .. pick(0, 1, 1, 1, 2);
	my @read = $has_primary_key
	  && @items > 1 ? aggregated(@items[ 1 .. $#items ], tables(@items) > 1 ? () : $items[0]) : aggregated(@items);
	my @values = map { aggregate(@read) } 0 .. rand 3;

	push @groups, unnest(@read) if chance(often('unnest', 0.15) / 2);
	my $list = join ', ', @groups;

	# GROUPING tells a total from a group of NULLs, so it is a part of the key.
	if (@groups && !$has_primary_key && $list !~ /unnest/ && chance(often('rollup', 0.2)))
	{
		push @groups, "grouping($list)";
		$list = pick("ROLLUP ($list)", "CUBE ($list)", "GROUPING SETS ($list, ())");
	}
	push @values, "$items[0]{alias}.s" if $has_primary_key;
	push @values, scalar_subquery($groups[0]) if @groups && $groups[0] =~ /^t\d+\.(?:id|g|v)$/ && chance(0.2);
	push @values, pick("rank() OVER (ORDER BY @{[ sum(@read) ]})", "sum(@{[ sum(@read) ]}) OVER ()") if chance(0.15);
	return (
		'SELECT '
		  . join(', ', named('k', map { /^t\d+\.n$/ ? "trim_scale($_)" : $_ } @groups), named('v', @values))
		  . " FROM $from"
		  . (@groups ? " GROUP BY $list" : '')
		  . having(@read)
		  . (@groups && chance(0.12) ? ' ORDER BY ' . join(', ', count(@read), 1 .. @groups) . ' LIMIT 2' : ''),
		scalar @groups);
}

sub query_with_scalars
{
	return (
		'SELECT '
		  . join(', ', 'o.id AS k1', named('v', map { scalar_subquery(pick(qw(o.id o.g))) } 0 .. rand 2))
		  . ' FROM '
		  . pick(qw(a b)) . ' o',
		1);
}

sub query_with_joined_subquery
{
	my ($sql, $alias) = @{ subquery() }{qw(sql alias)};

	return (
		"SELECT o.id AS k1, $alias.v, coalesce($alias.n, 0) FROM a o @{[ pick('JOIN', 'LEFT JOIN') ]} $sql ON $alias.g = o.@{[ pick(qw(id g)) ]}",
		1);
}

sub union
{
	return (
		join(' UNION ALL ',
			map { my $item = subquery(); "SELECT $_ AS k1, g::bigint AS k2, v, n FROM $item->{sql}" } 1, 2),
		2);
}

# Return the query of a view, its key, and the statements that create the views below it.  Their names begin with a prefix.
sub random_view
{
	($prefix, $names, $budget) = ($_[0], 0, 1);
	@ctes = @nested = ();
	my ($query, $width) =
	  pick((\&grouped_query) x 12, (\&query_with_scalars) x 3, (\&query_with_joined_subquery) x 3, \&union)->();

	return (with($query), join(', ', map { "k$_" } 1 .. $width), @nested);
}

1;
