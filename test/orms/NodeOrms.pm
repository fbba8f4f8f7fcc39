# Functions for the tests of the ORMs for Node.js.
package NodeOrms;
use strict;
use warnings;

use Exporter 'import';
use Orms;

our @EXPORT = qw(npm node failure_of mysql_url check_transaction);

# Install packages without their scripts, which would download binaries from other hosts than the registry.
sub npm
{
	return in_project(qw(npm install --prefix . --prefer-offline --ignore-scripts --no-audit), @_);
}

# Run the text of a module with these arguments, and return its output.  Die if it fails.
sub node
{
	my ($code, @arguments) = @_;

	put('app.mjs', "$code\nprocess.exit();\n");
	return in_project(qw(node app.mjs), @arguments);
}

# Call a function.  Return its error, or an empty string.
sub failure_of(&)
{
	my ($function) = @_;
	return eval { $function->(); 1 } ? '' : $@;
}

sub mysql_url
{
	my ($db, $account) = @_;
	return 'mysql://' . ($account // 'app:app') . "\@127.0.0.1:$db->{port}/app";
}

# Check the transaction of a section, after code that connects.  The pattern selects among several transactions.
sub check_transaction
{
	my ($db, $heading, $connect, $pattern) = @_;
	my $code = block($heading, $pattern // qr/transaction\(/);

	if ($db->{name} eq 'mariadb' && $code =~ /strftime/)
	{
		my @placeholders = $code =~ /\$\{.*?\}|\$\d/g;

		$code = for_database($db, $code, @placeholders);
	}
	if ($db->{name} eq 'postgres')
	{
		my @placeholders = $code =~ /\$\{.*?\}/g;

		# TypeORM passes the statement to the driver, which numbers its placeholders.
		$code = for_database($db, $code, $heading eq 'TypeORM' ? qw($1 $2) : @placeholders);
	}
	$code =~ s/^(?=\}.*\n\z)/if (end === "rollback") throw end;\n/m or die "$heading has no end of a transaction";
	return check_enqueue($db, sub { node(<<"JS", @_) });
$connect
const [end, payload, seconds] = [process.argv[2], JSON.parse(process.argv[3]), Number(process.argv[4])];
try {
$code
} catch (error) {
	if (error !== "rollback") throw error;
}
JS
}

1;
