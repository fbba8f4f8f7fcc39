# Expand the files of scenarios, in which one text stands for a scenario in each of its forms (README.md).  The runner
# and all checks of the scenarios' names read the files through this module.
package Scenarios;
use strict;
use warnings;

use Exporter 'import';
use File::Basename qw(dirname);

our @EXPORT = qw(scenario_files scenario_lines scenario_names);

sub scenario_files
{
	my $home = dirname(__FILE__);
	return "$home/scenarios.txt", sort glob "$home/scenarios/*.txt";
}

# Expand the lines of one text, which begins with its name.  Return them without marks, once for each form.
sub expand
{
	my ($head, @lines) = @_;
	my @forms;

	if (@lines && $lines[0]{text} =~ /^forms((?: (?:row_lock|lease|advisory_lock))+)$/)
	{
		@forms = split ' ', $1;
		shift @lines;
	}

	# An indented line can only have the forms of its block.
	my @of_block = @forms;
	for my $line (@lines)
	{
		my $is_indented = $line->{text} =~ /^\s/;
		my @allowed = $is_indented ? @of_block : @forms;
		my @marked = $line->{text} =~ s/^(\s*)\[(\w[\w ]*)\] /$1/ ? split(' ', $2) : @allowed;

		for my $form (@marked)
		{
			die "$line->{place}: the mark names $form, which is not among the forms of its scenario or block\n"
			  unless grep { $_ eq $form } @allowed;
		}
		die "$line->{place}: a scenario cannot have both \"forms\" and \"form\"\n"
		  if @forms && $line->{text} =~ /^form /;
		$line->{forms} = { map { $_ => 1 } @marked };
		@of_block = @marked unless $is_indented;
	}
	return $head, @lines unless @forms;

	my @expanded;
	for my $form (@forms)
	{
		push @expanded, { %$head, text => $head->{text} =~ s/^== /== $form: /r }, { %$head, text => "form $form" },
		  grep { $_->{forms}{$form} } @lines;
	}
	return @expanded;
}

# Return the expanded lines of a file, without comments and empty lines.  Each is a hash of its text and its place.
sub scenario_lines
{
	my ($file) = @_;
	my @texts;

	open(my $in, '<', $file) or die "$file: $!\n";
	while (my $line = <$in>)
	{
		chomp $line;
		next if $line =~ /^\s*(#.*)?$/;
		push @texts, [] if $line =~ /^== /;
		die "$file:$.: a line is outside a scenario\n" unless @texts;
		push @{ $texts[-1] }, { text => $line, place => "$file:$." };
	}
	return map { expand(@$_) } @texts;
}

# Return the names of the scenarios in the given files.
sub scenario_names
{
	return map { $_->{text} =~ /^== (.*)/ } map { scenario_lines($_) } @_;
}

1;
