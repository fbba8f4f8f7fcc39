# Functions for the tests of schema tools, which follow "Deployments and test databases" in the guide.
package SchemaTools;
use strict;
use warnings;

use ClientTest qw(must program documented);
use Exporter 'import';
use File::Temp qw(tempdir);

our @EXPORT = qw(in_project put deploy attach_orders delivers);

my $project = tempdir(CLEANUP => 1);
symlink(program(), "$project/ruststream") or die "symlink: $!";

# Run a program in the application's directory, and return its output.  Die if it fails.
sub in_project
{
	open(my $out, '-|', 'sh', '-c', 'cd "$0" && PATH=.:$PATH exec "$@" 2>&1 </dev/null', $project, @_) or die "sh: $!";
	my $output = join '', <$out>;
	close $out or die "$_[0]: $output";
	return $output;
}

# Write a file of the application.
sub put
{
	my ($name, $text) = @_;
	open(my $out, '>', "$project/$name") or die "$name: $!";
	print $out $text;
	return close $out;
}

# Run the guide's script.
sub deploy
{
	my ($url) = @_;
	my $section = documented('editions/client.md', qr/^## Deployments and test databases\n(.*?)^## /ms);
	my ($script) = $section =~ /^```sh\n(.*?)^```/ms;

	if ($url =~ /^sqlite:/)
	{
		my ($option) = $section =~ /On SQLite, add `(.*?)` to `install`/ or die 'the guide has no option for SQLite';
		$script =~ s/^ruststream install .*\K/ $option/m;
	}
	return in_project('env', "url=$url", 'sh', '-ec', $script);
}

# Attach the application's table "orders".
sub attach_orders
{
	my ($url) = @_;
	return must('attach', $url,
		qw(orders --id id --retry-after due --locked-until locked_until --processed-at done_at --guard --create-index));
}

# Return true if a plain INSERT into the guide's queue reaches the handler.
sub delivers
{
	my ($url, $sql) = @_;

	$sql->(q{DELETE FROM sent; INSERT INTO email (payload) VALUES ('{"to": "ada"}')});
	must('work', $url, qw(mailer --drain));
	return $sql->('SELECT address FROM sent') eq 'ada';
}

1;
