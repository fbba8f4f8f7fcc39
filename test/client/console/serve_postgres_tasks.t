# On PostgreSQL, the console's actions change exactly the chosen tasks, and its lists say what they have left out.
use strict;
use warnings;
use utf8;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(eventually long_run);
use Encode qw(encode);
use HttpRequest;
use JSON::PP;
use ServeTest;
use Test::More;

binmode(Test::More->builder->$_, ':encoding(UTF-8)') for qw(output failure_output);
my ($child, $place) = serve({}, 'app', '--allow-actions');

# Return a list.  On a busy machine, it can reach its time limit.
sub list
{
	my ($name, @choice) = @_;
	my $answer;
	eventually { !($answer = (ask('GET', "${place}api/tasks?name=$name&choice=" . choice(@choice)))[1])->{timed_out} };
	die "$answer->{error}\n" if $answer->{error};
	return $answer;
}

# Return the ids of a list.  A question mark follows a task whose owner is unknown.
sub ids
{
	my (@arguments) = @_;
	return join ' ', sort map { $_->{id} . ($_->{is_shared} ? '?' : '') } @{ list(@arguments)->{tasks} };
}

sub counts { my ($answer) = @_; return $answer->{error} // join '/', $answer->{changed}, $answer->{unchanged} // (); }

sub act
{
	my ($action, $name, @ids) = @_;
	return counts(act_on($place, $action, $name, @ids ? (ids => [ map { "$_" } @ids ]) : ()));
}

sub cancel_dead
{
	my ($name, @ids) = @_;
	return counts(act_on($place, 'cancel', $name, ids => [ map { "$_" } @ids ], only_dead => JSON::PP::true));
}

# ------------------------------------------------------------- whose task it is

for my $type (qw(jsonb json))
{
	app(<<"SQL");
CREATE TABLE job (id int PRIMARY KEY, kind text NOT NULL, headers $type, done timestamptz, outcome text,
	due timestamptz NOT NULL DEFAULT now());
CREATE INDEX ON job (kind, due, id) WHERE done IS NULL;
SELECT ruststream.attach_queue('job', 'id', group_column => 'kind', headers_column => 'headers',
	retry_after_column => 'due', processed_at_column => 'done', outcome_column => 'outcome');
SELECT ruststream.subscribe(g, 'job', NULL, dead_letter => 'gone') FROM unnest('{mail,stock}'::text[]) AS g;
INSERT INTO job (id, kind, headers, due)
SELECT id, kind, ('{"ruststream-origin-group": "' || origin || '"}')::$type, now() + '1 h'
FROM (VALUES (1, 'gone', 'mail'), (2, 'gone', 'mail'), (3, 'gone', 'stock'), (4, 'gone', NULL), (5, 'gone', NULL),
	(6, 'stock', NULL), (7, 'gone', 'mail'), (12, 'mail', NULL)) AS t (id, kind, origin);
SQL
	is(ids('mail', state => 'dead'), '1 2 4? 5? 7', "$type: a list has no dead letter of another group");
	is(ids('mail', id => '3') . ids('mail', text => 'stock'), '', '.. nor has a search');
	is( join(' ',
			map { $_->{id} . '?' x $_->{is_shared} }
			  @{ (ask('GET', "${place}api/dead_letters?name=mail"))[1]{dead_letters} }),
		'7 5? 4? 2 1',
		'.. nor has the list for Citus');
	is(act($_, 'mail', 3, 6), '0/2', "$_ skips the tasks of another group") for qw(cancel redrive retry);
	is(act($_, 'mail', 'abc', '12 chairs', '012', ' 12', '*', '9' x 19, '9' x 11, q{'"}, 99),
		'0/9', "$_ skips the ids that no task has")
	  for qw(cancel redrive retry);
	is(act('retry', 'mail', 12, 1, 6), '1/2', 'retry changes only its own delayed task');
	is(act('redrive', 'mail', 1, 3, 4), '2/1', 'a task without an origin is redriven by its id');
	is(cancel_dead('mail', 1, 2, 12), '1/2', 'a cancel of dead tasks skips one that was redriven meanwhile');
	is(act('redrive_all', 'mail'), 1, 'redrive_all changes only the tasks that certainly are its own');
	is(act('cancel', 'stock', 3, 6), '2/0', 'the other group cancels its own tasks');
	is(ids('mail', state => 'cancelled'), '2', '.. which stay foreign after their end');
	is( app(q{SELECT string_agg(id || ' ' || coalesce(outcome, kind), ', ' ORDER BY id) FROM job}),
		'1 mail, 2 cancelled, 3 cancelled, 4 mail, 5 gone, 6 cancelled, 7 mail, 12 mail',
		'no other row has changed');
	app(q{SELECT ruststream.unsubscribe('stock')});
	is(ids('mail', state => 'dead'), '5', 'an unshared dead-letter group needs no origin');
	server->sql('postgres', 'CREATE ROLE reader LOGIN') if $type eq 'jsonb';
	app('GRANT USAGE ON SCHEMA app TO reader; GRANT ALL ON job TO reader');
	# In the extension, app cannot see the subscription of another role.
	server->sql(
		'dbname=postgres user=' . (has_extension() ? 'reader' : 'app'),
		q{SELECT ruststream.subscribe('gone', 'app.job', NULL)});
	is(ids('mail', state => 'dead'), '5?', '.. unless a subscription reads it');
	is_deeply(
		[ @{ (ask('GET', "${place}api/why?name=job&id=$_"))[1] }{qw(cause error)} ],
		[ 'gone', undef ],
		"why knows no task $_") for 'abc', '9' x 30;
	app('DROP TABLE job');
}

SKIP:
{
	skip 'the server lacks ICU', 2 if !app(q{SELECT count(*) FROM pg_collation WHERE collprovider = 'i'});
	app(<<'SQL');
CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
CREATE TABLE job (id int PRIMARY KEY, kind text COLLATE any_case NOT NULL, headers jsonb);
CREATE INDEX ON job (kind, id);
SELECT ruststream.attach_queue('job', 'id', group_column => 'kind', headers_column => 'headers',
	delete_finished => true);
SELECT ruststream.subscribe('mail', 'job', NULL, dead_letter => 'gone');
INSERT INTO job VALUES (1, 'gone', '{"ruststream-origin-group": "Mail"}');
SQL
	is(ids('mail', state => 'dead'), '1', 'a dead letter is listed however its row has spelled the group');
	is(act('redrive', 'mail', 1), '1/0', '.. and redriven');
	app('DROP TABLE job');
}

my $uuid = 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11';
for my $case ([ uuid => $uuid, $uuid =~ s/a/b/r ], [ text => '*', 'b' ], [ text => q({"a\\,'), 'NULL' ])
{
	my ($type, @ids) = @$case;
	app(<<"SQL");
CREATE TABLE job (id $type PRIMARY KEY, kind text NOT NULL);
CREATE INDEX ON job (kind, id);
SELECT ruststream.attach_queue('job', 'id', group_column => 'kind', delete_finished => true);
SELECT ruststream.subscribe('job', 'job', NULL, dead_letter => 'gone');
INSERT INTO job VALUES (\$\$$ids[0]\$\$, 'gone'), (\$\$$ids[1]\$\$, 'gone');
SQL
	is(act('redrive', 'job', $ids[0], 'abc'), '1/1', "the id $ids[0] names one task");
	is(act('cancel', 'job', @ids, 'abc'), '2/1', '.. also for cancel');
	app('DROP TABLE job');
}

# ------------------------------------------------------------ how an action ends

my $count = long_run() ? 10_000 : 300;
my $dead = q{SELECT count(*) FROM many WHERE outcome = 'dead'};
app(<<"SQL");
SELECT ruststream.subscribe('many', ruststream.create_queue('many', 'lease'), NULL);
INSERT INTO many (payload, processed_at, outcome) SELECT '{}', now(), 'dead' FROM generate_series(1, $count);
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS \$\$ BEGIN RAISE 'not this one'; END \$\$;
CREATE FUNCTION quit() RETURNS trigger LANGUAGE plpgsql AS
	\$\$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(600); RETURN NULL; END \$\$;
SQL
for my $function (qw(refuse quit))
{
	for my $time (qw(IMMEDIATE DEFERRED))
	{
		app(    "CREATE CONSTRAINT TRIGGER stop AFTER UPDATE ON many INITIALLY $time FOR EACH ROW WHEN (NEW.id = 25)"
			  . " EXECUTE FUNCTION $function()");
		for my $action (qw(redrive cancel))
		{
			my $answer = act_on($place, $action, 'many', ids => [ map { "$_" } 1 .. 300 ]);
			is_deeply(
				[ defined $answer->{error}, !!$answer->{in_doubt}, app($dead) ],
				[ 1, "$function $time" eq 'quit DEFERRED', $count ],
				"$action changes no task after $function ($time), and only a lost commit is in doubt");
			unlike($answer->{error}, qr/SQL statement|\n/, '.. and its error quotes no statement');
		}
		app('DROP TRIGGER stop ON many');
	}
}

app(<<'SQL');
CREATE TABLE statement ();
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO statement SELECT; RETURN NULL; END';
CREATE TRIGGER note AFTER UPDATE ON many EXECUTE FUNCTION note();
SQL
is(act('redrive', 'many', 1 .. $count), "$count/0", 'one request redrives many tasks');
app(q{SELECT ruststream.claim('many', 2)});
is(act('cancel', 'many', 1 .. $count), "$count/0", '.. or cancels them, even if some are running');
cmp_ok(app('SELECT count(*) FROM statement'), '<', 10, '.. with a few statements');

app(q{UPDATE many SET outcome = 'dead' WHERE id <= 2});
my $other = server->session('dbname=postgres user=app');
$other->do(q{BEGIN; SELECT ruststream.redrive('many', 1)});
is(cancel_dead('many', 1, 2), '1/1', 'a cancel of dead tasks skips one that another session is redriving');
$other->do('COMMIT');
if (long_run())
{
	app(<<'SQL');
SELECT ruststream.subscribe('busy', ruststream.create_queue('busy'), NULL);
INSERT INTO busy (payload) SELECT '{}' FROM generate_series(1, 3);
SQL
	$other->do(q{BEGIN; SELECT count(*) FROM ruststream.claim('busy', 1)});
	is(act('cancel', 'busy', 1 .. 3), '2/1', 'a task that keeps its row lock does not stop the cancel of the others');
	$other->do('ROLLBACK');
	is(ids('busy', state => 'cancelled'), '2 3', '.. and stays unchanged');
}
$other->close;

is(act_on($place, 'interrupt', 'many&id=1')->{changed}, 0, 'interrupt does not cancel a task');
app(q{SELECT ruststream.schedule('tidy', '@yearly', command => 'SELECT pg_sleep(600)')});
like(act($_, 'tidy', 'tidy'), qr/has no queue/, "$_ refuses a schedule") for qw(cancel redrive retry);
if (has_extension())
{
	my $id;
	app(q{SELECT ruststream.schedule('other', '@yearly', command => 'SELECT 1'), ruststream.run_now('tidy')});
	eventually { $id = app(q{SELECT id FROM ruststream.running_delivery WHERE subscription = 'tidy'}) };
	$id =~ s/(\W)/sprintf '%%%02X', ord $1/ge;
	is(act_on($place, 'interrupt', "other&id=$id")->{changed}, 0, "interrupt skips another schedule's run");
	is(act_on($place, 'interrupt', "tidy&id=$id")->{changed}, 1, '.. and stops its own');
}

# ------------------------------------------------------------------ the search

my @payloads = (
	'{"name": "M\u00fcller"}',
	'{"name": "Müller"}',
	'{"name": "Café \"Zum Löwen\""}',
	'{"path": "C:\\\\docs\/a.b"}',
	'{"mood": "\uD83D\ude00 \u003cb>"}',
	'{"text": "one\ntwo ΟΔΟΣ"}',
	'{"name": "Miller (a+b)"}');
my %found = (
	'Müller' => '1 2',
	'MÜLLER' => '1 2',
	'Café "Zum Löwen"' => 3,
	'CAFÉ \"zum' => 3,
	'C:\docs/a.b' => 4,
	'c:\\\\docs' => 4,
	"\x{1f600} <b>" => 5,
	"one\ntwo" => 6,
	'οδος' => 6,
	'"name": "Miller (a+' => 7,
	'M.ller' => '',
	'Muller' => '',
	'Möller' => '',
	'ü[' x 500 => '');
for my $type (qw(jsonb json text bytea))
{
	my $value = $type eq 'bytea' ? q{convert_to(p, 'UTF8')} : "p::$type";
	my $rows = join ', ', map { "\$\$$_\$\$" } @payloads;
	for my $role ("payload_column => 'body', ", '')
	{
		app(encode('UTF-8', <<"SQL"));
CREATE TABLE job (id int PRIMARY KEY, body $type);
SELECT ruststream.attach_queue('job', 'id', ${role}delete_finished => true);
CREATE FUNCTION take(task job) RETURNS void RETURN NULL::void;
SELECT ruststream.subscribe('job', 'job', 'take', workers => 0);
INSERT INTO job SELECT n, $value FROM unnest(ARRAY[$rows]) WITH ORDINALITY AS t (p, n);
SQL
		is_deeply({ map { $_ => ids('job', text => $_) } keys %found },
			\%found, "a search finds texts as a user reads them, in $type" . ($role ? '' : ' that is no payload'));
		app('DROP TABLE job CASCADE');
	}
}

# ------------------------------------------------------------- held keys

app(<<'SQL');
SELECT ruststream.subscribe('held', ruststream.create_queue('held', partition_key => true), NULL, on_error => 'retry');
INSERT INTO held (partition_key, payload) SELECT k, '{}' FROM unnest('{a,a,b}'::text[]) AS k;
UPDATE held SET attempt = 2, retry_after = now() + '1 h' WHERE id = 1;
SQL
is(ids('held', state => 'waiting') . '/' . ids('held', state => 'ready'), '1 2/3', 'a task waits behind a failed one');
is(list('held', id => '2')->{tasks}[0]{state}, 'waiting', '.. and has that state');

# ------------------------------------------------------------- limits of lists

if (long_run())
{
	app(<<'SQL');
SELECT ruststream.subscribe('large', ruststream.create_queue('large', groups => true), NULL, dead_letter => 'gone');
INSERT INTO large (group_name, payload) SELECT 'gone', '{}' FROM generate_series(1, 100000);
SQL
	my @choices = ([ text => 'none' ], [ state => 'dead', skip => 99_990 ], [ state => 'discarded' ]);
	my $capped = sub {
		join '', map { list('large', @$_)->{capped} ? 1 : 0 } @choices;
	};
	becomes($capped, '000', 'a list that has read all rows is complete');
	app(q{INSERT INTO large (group_name, payload) VALUES ('gone', '{}')});
	becomes($capped, '110', '.. but not if there is one more');
	app(q{UPDATE large SET processed_at = now(), outcome = 'completed'});
	becomes($capped, '101', '.. also among the finished tasks');
}

stop($child);
done_testing();
