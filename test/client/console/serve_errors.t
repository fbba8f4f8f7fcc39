# "ruststream serve" keeps errors with different codes apart, but not those with different ids.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use HTTP::Tiny;
use JSON::PP;
use ServeTest;
use Test::More;

my $http = HTTP::Tiny->new(timeout => 60);

# Return one group for each code, with the messages of three orders.
sub by_code
{
	my ($format, @codes) = @_;
	my @groups;

	for my $code (@codes)
	{
		push @groups, [ map { "order $_: " . sprintf $format, $code } 1, 2, 1234 ];
	}
	return @groups;
}

my @groups = (
	(   map { by_code($_, 404, 503) } 'gateway returned %d',
		'%d from the gateway.',
		'the gateway said %d.',
		'HTTP/1.1 %d', 'HTTP_%d', 'rc=%d', 'HTTPError: %d',
		'status_code=%d'),
	by_code('the program had exit status %d', 1, 2),
	by_code('convert exited with %d', 1, 137),
	by_code('[Errno %d]', 110, 111),
	by_code('ERROR %d', 1062, 1213),
	by_code('SQLSTATE %s', '40001', '40P01'),
	by_code('the query failed with %s', 'ORA-00942', 'ORA-00001'),
	by_code('%s: no result', 'P2002', 'P2025'),
	[ map { "no invoice INV-$_" } 1001 .. 1030 ],
	[ map { "no customer $_" } 101 .. 105 ],
	[ map { "no item $_" } 390 .. 420 ],
	[ map { "HTTP status 503: item $_" } 390 .. 420 ],
	[ map { "HTTP status 429: item $_" } 390 .. 420 ],
	[ map { "the discount code A$_ has expired" } 1 .. 30 ]);

app(q{SELECT ruststream.create_queue('job')},
	q{SELECT ruststream.subscribe('job', 'job', NULL, max_attempts => 1)},
	q{SELECT ruststream.publish('job', m) FROM jsonb_array_elements('}
	  . encode_json([ map { @$_ } @groups ])
	  . q{') AS m},
	q{SELECT ruststream.settle('job', id, ruststream.failed(payload::jsonb ->> 0)) FROM ruststream.claim('job', 1000)});

my ($child, $place) = serve({}, 'app');

sub ask
{
	my ($question, %parameters) = @_;
	my $query = $http->www_form_urlencode({ name => 'job', %parameters });
	return decode_json($http->get("${place}api/$question?$query")->{content});
}

is_deeply(
	[ sort map { $_->{count} } @{ ask('subscription')->{failures} } ],
	[ sort map { scalar @$_ } @groups ],
	'the failures have one group per cause');

my $first = 1;
for my $group (@groups)
{
	is_deeply(
		ask('tasks', choice => encode_json({ state => 'dead', error => $group->[-1] }))->{ids},
		[ reverse $first .. $first + $#$group ],
		"the dead tasks with an error like \"$group->[-1]\"");
	$first += @$group;
}
stop($child);

done_testing();
