# Outages in a browser: all tasks fail, a schedule fails, a lock blocks, a task hangs, and no worker runs.  None may be
# green.  The state "failing" takes a minute.
# If RUSTSTREAM_PICTURES names a directory, it gets a picture of each page.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use Browser;
use ServeTest;
use Test::More;

plan skip_all => 'these outages need the workers of the extension' unless has_extension();

app(<<'SQL');
CREATE TABLE stock AS SELECT 100 AS teapots;
CREATE FUNCTION charge(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'the bank refused payment %', task ->> 'payment' USING HINT = 'Renew the API key.';
END $$;
CREATE FUNCTION reserve(task jsonb) RETURNS void LANGUAGE sql AS 'UPDATE app.stock SET teapots = teapots - 1';
CREATE FUNCTION send(task jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION report() RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM FROM sales; END $$;
SELECT ruststream.subscribe('payments', ruststream.create_queue('payments'), 'charge', max_attempts => 2);
SELECT ruststream.subscribe('orders', ruststream.create_queue('orders'), 'reserve');
SELECT ruststream.subscribe('thumbnails', ruststream.create_queue('thumbnails'), NULL);
SELECT ruststream.subscribe('mails', ruststream.create_queue('mails'), 'send');
SELECT ruststream.subscribe('exports', ruststream.create_queue('exports'), 'send', rate_limit => 1, rate_period => '1 min');
CREATE FUNCTION hang(task jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(600)';
SELECT ruststream.subscribe('imports', ruststream.create_queue('imports'), 'hang', max_wait => '1 s');
SELECT ruststream.subscribe('credits', ruststream.create_queue('credits'), NULL);
INSERT INTO credits (payload, processed_at, outcome) VALUES ('{}', now(), 'dead');
SQL
my ($child, $place) = serve({}, 'app', '--allow-actions');
my $locker = server->session('postgres');
$locker->do(q{SET application_name = 'migration'; BEGIN; UPDATE app.stock SET teapots = 0});
my $blocker = app(q{SELECT pid FROM pg_stat_activity WHERE application_name = 'migration'});
app(<<'SQL');
SELECT ruststream.schedule('report', '1 second', 'report');
SELECT ruststream.publish('payments', jsonb_build_object('payment', gen_random_uuid())) FROM generate_series(1, 6);
SELECT ruststream.publish(q, jsonb_build_object('order', n)) FROM unnest('{orders,mails,imports}'::regclass[]) AS q, generate_series(1, 3) AS n;
INSERT INTO thumbnails (payload, retry_after, published_at)
	SELECT jsonb_build_object('image', n), now() - interval '1 h', now() - interval '1 h' FROM generate_series(1, 10100) AS n;
INSERT INTO exports (payload, retry_after, published_at) SELECT payload, retry_after, published_at FROM thumbnails LIMIT 30;
SQL

my $browser = Browser->new;

# Open a page, and wait until its text matches.
sub shows
{
	my ($address, $pattern, $what) = @_;
	$browser->go("$place#$address");
	becomes(sub { my $text = $browser->value('document.body.innerText'); $text =~ $pattern ? 'a match' : $text },
		'a match', $what);
	unlike($browser->value('document.body.innerText'), qr/NaN|undefined|null\b|\[object/, '.. without gaps');
	return unless $ENV{RUSTSTREAM_PICTURES};
	$browser->resize(1120, 1000);
	return $browser->picture("$ENV{RUSTSTREAM_PICTURES}/" . ($address =~ tr{/}{-}r || 'overview') . '.png');
}

# Return the color of a subscription's dot in the overview.
sub color
{
	my ($red, $green) =
	  $browser->value(qq{getComputedStyle(document.querySelector('[href="#$_[0]"] .name'), '::before').backgroundColor})
	  =~ /\d+/g;
	return 'green' if $green > $red;
	return $red > 2 * $green ? 'red' : 'amber';
}

shows('payments', qr/payments\s+failing.*the bank refused.*12 times.*dead 6/s, 'all tasks fail, with one error');
shows(
	'payments/1',
	qr/Task 1\s+dead\s+Redrive\s+Cancel task.*attempt 1 failed.*attempt 2 failed/s,
	'.. and each has its story');
shows('report', qr/report\s+failing.*Failures.*"sales" does not exist/s, 'a schedule fails');
shows(
	'thumbnails',
	qr/thumbnails\s+unserved.*start a worker.*ready 10,000\+\s+waiting 0\+.*dead 0\s/s,
	'no worker runs, and the count is capped');
shows('orders', qr/orders\s+locked.*\b$blocker\b.*task 2/s, 'a lock blocks, and the page names its holder');
shows('orders/2', qr/Task 2.*\b$blocker\b/s, '.. also for a task that waits behind it');
shows('imports', qr/imports\s+stalled/, 'a task hangs');
shows(
	'',
	qr/5 subscriptions need attention.*then resume\N*\s+last error: the bank refused.*thumbnails.*exports\s+behind.*credits\s+degraded.*mails/s,
	'the overview begins with the outages');
is(color($_), 'red', "$_ is red") for qw(payments report orders imports thumbnails);
is(color('exports'), 'amber', 'a subscription that is behind is a warning');
is(color('credits'), 'amber', '.. and so is a degraded one');
is(color('mails'), 'green', 'a healthy one is green');

$locker->close;
becomes(sub { color('orders') }, 'green', 'the end of the lock ends its outage');
stop($child);

done_testing();
