# Requests to "ruststream serve", with full control of their headers.
package HttpRequest;
use strict;
use warnings;

use Exporter 'import';
use IO::Socket::INET;
use JSON::PP;
use MIME::Base64;

our @EXPORT = qw(ask choice act_on);

# Send a request, whose body is the pseudo-header "body".  Return the status, body and headers of the response.
sub ask
{
	my ($method, $place, %headers) = @_;
	my ($login, $host, $path) = $place =~ m{^http://(?:(.*)\@)?([^/]+)(/.*)} or die "invalid URL: $place\n";
	my $socket = IO::Socket::INET->new(PeerAddr => $host, Timeout => 30) or die "$host: $!\n";
	my $body = delete $headers{body};
	$headers{Host} //= $host;
	$headers{Authorization} = 'Basic ' . encode_base64($login, '') if defined $login;
	$headers{'Content-Length'} = length $body if defined $body;
	print $socket "$method $path HTTP/1.1\r\nConnection: close\r\n",
	  (map { "$_: $headers{$_}\r\n" } sort keys %headers), "\r\n", $body // '';
	my ($head, $content) = split /\r\n\r\n/, do { local $/ = undef; readline($socket) }, 2;
	my ($status) = $head =~ m{^HTTP/1\.1 (\d+)};
	my %answered = map { /^([^:]+): (.*)/ ? (lc $1, $2) : () } split /\r\n/, $head;
	return ($status, $answered{'content-type'} =~ /json/ ? decode_json($content) : $content, \%answered);
}

# Return a choice of tasks as a parameter of a URL.
sub choice
{
	my (%members) = @_;
	return encode_json(\%members) =~ s/(\W)/sprintf '%%%02X', ord $1/ger;
}

# Do an action on a subscription as the page does, and return the answer.
sub act_on
{
	my ($place, $action, $name, %body) = @_;
	my @body = %body ? (body => encode_json(\%body), 'Content-Type' => 'application/json') : ();
	return (ask('POST', "${place}api/$action?name=$name", 'X-Ruststream' => 'page', @body))[1];
}

1;
