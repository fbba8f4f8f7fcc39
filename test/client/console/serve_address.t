# "ruststream serve" answers only at the address that it has printed, and checks the ids of an action.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use HTTP::Tiny;
use IO::Socket::INET;
use JSON::PP;
use ServeTest;
use Test::More;

my $http = HTTP::Tiny->new(timeout => 60, keep_alive => 0);
my %page = ('X-Ruststream' => 'page');
my $list = 'api/tasks?' . $http->www_form_urlencode({ name => 'job', choice => '{"state": "ready"}' });

app(q{SELECT ruststream.create_queue('job')},
	q{SELECT ruststream.subscribe('job', 'job', NULL)},
	q{SELECT ruststream.publish('job', '"private"')});

my ($child, $place) = serve({}, 'app', '--allow-actions');
my ($host, $secret) = $place =~ m{^http://([^/]+)/(\w+)/$};
my $almost = $secret =~ s/.$/x/r;

like($http->get("$place$list")->{content}, qr/private/, 'the printed address shows the payloads');
for my $prefix ('', "$almost/", substr($secret, 0, -1) . '/', 'metrics/../')
{
	is_deeply(
		[ map { $http->get("http://$host/$prefix$_")->{status} } '', 'api/overview', $list ],
		[ 403, 403, 403 ],
		'an address without the secret shows nothing');
}
like($http->get("http://$host/")->{content}, qr/has printed.*RUSTSTREAM_TOKEN/, '.. and says what to open');
is($http->post("http://$host/api/pause?name=job", { headers => \%page })->{status}, 403, '.. and does nothing');
is($http->get("${_}metrics")->{status}, 200, 'the metrics need no secret') for "http://$host/", $place;

sub cancel
{
	my ($body) = @_;
	return decode_json($http->post("${place}api/cancel?name=job", { headers => \%page, content => $body })->{content});
}

for my $body (
	'1', '{"ids": "1"}', '{"ids": []}',
	'{"ids": ["1", 2]}',
	'{"ids": ["1"], "only_dead": "true"}',
	'{"ids": ["1"], "onlyDead": true}',
	encode_json({ ids => [ map { "$_" } 1 .. 10_001 ] }))
{
	is(cancel($body)->{hint}, 'Choose 1 to 10,000 tasks.', 'an invalid list of ids is refused');
}
my $socket = IO::Socket::INET->new(PeerAddr => $host, Timeout => 60);
print {$socket} "POST /$secret/api/cancel?name=job HTTP/1.1\r\nHost: localhost\r\nX-Ruststream: page\r\n",
  "Content-Length: 40000000\r\n\r\n";
like(scalar readline($socket), qr{^HTTP/1.1 413}, 'a huge request is refused before its body arrives');
close $socket or die "close: $!\n";
is_deeply([ @{ cancel('{"ids": ["1", "1", "2"]}') }{qw(changed unchanged)} ], [ 1, 1 ], 'a repeated id counts once');
stop($child);

($child, $place) = serve({}, 'app');
unlike($place, qr/$secret/, 'each start has a new secret');
stop($child);

($child, $place) = serve({ RUSTSTREAM_TOKEN => 'a-token-of-many-characters' }, 'app');
like($place, qr{^http://[^/]+/$}, 'with a token, the address is fixed');
stop($child);

done_testing();
