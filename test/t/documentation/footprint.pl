# src/FOOTPRINT.md says what the extension does to the server.  Compare it with the source.
use strict;
use warnings;

use File::Find;
use FindBin;
use List::Util qw(uniq);
use Test::More;

my $top = "$FindBin::Bin/../../..";

sub content
{
	my ($file) = @_;
	open(my $handle, '<', $file) or die "$file: $!";
	local $/;
	return <$handle>;
}

# Return the files of a directory and of src/derive, without comments.  Their names are those that the page uses.
sub sources
{
	my ($directory, $suffix, $literal, $comment) = @_;
	my %files;

	find(
		{
			no_chdir => 1,
			wanted => sub {
				$files{s{^\Q$top\E/src/(?:$directory/)?}{}r} = content($_) =~ s{($literal)|$comment}{$1 // ''}ger
				  if /$suffix/;
			}
		},
		"$top/src/$directory",
		"$top/src/derive");
	return %files;
}

my %c = sources('backend', qr/\.[ch]$/, qr/"(?:\\.|[^"\\\n])*"/, qr{/\*.*?\*/}s);
my %sql = sources('sql', qr/\.sql$/, qr/'[^'\n]*'/, qr{--[^\n]*|/\*.*?\*/}s);

# Return "file: capture" for the matches of a pattern.
sub matches
{
	my ($pattern, %files) = @_;
	return uniq map {
		my $file = $_;
		map { "$file: $_" } $files{$file} =~ /$pattern/g
	} sort keys %files;
}

# --------------------------------------------------------------------- the page

my $page = content("$top/src/FOOTPRINT.md");
my ($on_queue, $on_views) = split /^## The second library$/m, $page;
my @listed;

# Each part of the page names the files of its own library.
for ([ '', $on_queue ], [ 'derive/', $on_views ])
{
	my ($directory, $part) = @$_;
	my ($registrations) = $part =~ /(.*)^#+ Private structures/ms;

	while ($registrations =~ /^\| (`.*?) \| (.*?) \|/gm)
	{
		my ($names, $files) = ($1, $2);

		for my $file ($files =~ /`(\S+\.c)`/g)
		{
			push @listed, map { "$directory$file: $_" } $names =~ /`(\w+)`/g;
		}
	}
}

my @installed = (
	# Our own variables that keep the replaced hooks have these prefixes.
	matches(qr/(?<![\w>.])(?!previous_|next_|has_)(\w+_hook)\s*=(?!=)/, %c),
	matches(qr/\b(\w*Register\w*(?:Callback|Timeout|Worker|Methods)|(?:on|before)_(?:shmem|proc)_exit)\(/, %c),
	matches(qr/\t(rs_utility_wrap)\(/, %c),
	matches(qr/(?:\b(?:pqsignal|signal|sigaction)\(|\{)(SIG[A-Z0-9]+)\b/, %c));
s/rs_relation_hook/get_relation_info_hook/ for @installed;    # see compat.h

sub lacking
{
	my ($wanted, $present) = @_;
	my %is_present = map { $_ => 1 } @$present;
	return join "\n", grep { !$is_present{$_} } @$wanted;
}

is(lacking(\@installed, \@listed), '', 'the page lists each hook, callback and signal handler');
is(lacking(\@listed, \@installed), '', 'and no other one');
for ([ 'backend', $on_queue, grep { !m{^derive/} } keys %sql ], [ 'derive', $on_views, grep { m{^derive/} } keys %sql ])
{
	my ($directory, $part, @scripts) = @$_;

	is_deeply(
		[ sort $part =~ /^\| `(ruststream_\w+)`/gm ],
		[ sort map { /CREATE\s+EVENT\s+TRIGGER\s+(\w+)/gi } @sql{@scripts} ],
		"$directory: its part lists the event triggers");
	is(join(' ', grep { !-e "$top/src/$directory/$_" } $part =~ m{`([\w./]+(?:\.c|\.sql|/))`}g),
		'', "$directory: the files of its part exist");
}
is_deeply(
	[ matches(qr/\b(ProcessUtility_hook) =/, %c) ],
	['utility.c: ProcessUtility_hook'],
	'one file has a ProcessUtility_hook');

# -------------------------------------------------------------- system catalogs

my $write = qr/\b(?:UPDATE|(?:INSERT|MERGE)\s+INTO|DELETE\s+FROM|TRUNCATE)[\s"]+(?:ONLY\s+)?(pg_[\w.]+)/i;

is_deeply([ matches($write, %c, %sql) ], [], 'no statement writes a system catalog');
like($_, $write, "it would find $_") for 'UPDATE pg_class AS c', 'DELETE FROM " "pg_catalog.pg_init_privs';
is_deeply(
	[ matches(qr/\b(CatalogTuple|simple_heap_|heap_(?:insert|update|delete|inplace)|systable_inplace)/, %c) ],
	[ 'delivery/settle/tid.c: simple_heap_', 'derive/change/store.c: CatalogTuple' ],
	'the functions that write catalogs serve only queues and our own tables');
is_deeply([ matches(qr/_open\((\w+RelationId),\s*+(?!AccessShareLock)/, %c) ],
	[], 'the C code opens catalogs only to read them');

# --------------------------------------------------------------- event triggers

my %body;
for (@sql{ grep { !m{^plain/} } keys %sql })
{
	$body{$1} .= $2 while /^CREATE (?:OR REPLACE )?FUNCTION ruststream_internal\.(\w+)(.*?)(?=^CREATE |\z)/gms;
}

# An event trigger can fire the triggers of our tables, so begin with both kinds.
my @unread = grep { $body{$_} =~ /^RETURNS (?:event_)?trigger/m } keys %body;
# follow_views calls the C code that defines a derived table.
push @unread,
  map { /\brs_call_\w+\(\s*"(\w+)"/g } @c{ grep { m{^derive/(?:define|explain|apply|delta|analyze)/} } keys %c };
my %reached;
while (my $name = shift @unread)
{
	next if $reached{$name} || !$body{$name};
	$reached{$name} = $body{$name};
	push @unread, $body{$name} =~ /ruststream_internal\.(\w+)\(/g;
}
ok($reached{try_drop_partial}, 'the walk follows indirect calls');

my @silent;
for my $name (sort keys %reached)
{
	while ($reached{$name} =~ /^(\t*)EXCEPTION\s+WHEN (.*?)^\1END\b/gms)
	{
		my ($indent, $arms) = ($1, $2);
		# A function raises RS000 itself, to roll a block back.
		push @silent, $name
		  if grep { !/^SQLSTATE 'RS000' THEN|\bRAISE\b(?! DEBUG| INFO| NOTICE)|\.log_error\(/ }
		  split /^$indent\tWHEN /m, $arms;
	}
}
is("@silent", '', 'event triggers and their functions log or raise each error that they catch');

done_testing();
