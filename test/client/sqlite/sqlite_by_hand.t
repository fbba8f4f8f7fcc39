# On SQLite, a handler has the effects and the errors that its SQL has in a new session of the shell.  changes() also counts
# the worker's statements, so no case reads it before a write.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ByHand;
use ClientTest;
use File::Temp;
use Test::More;

my $SCHEMA = <<'SQL';
CREATE TABLE result (number INTEGER PRIMARY KEY, a, b, c, d);
CREATE TABLE account (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE COLLATE NOCASE,
	balance INT NOT NULL DEFAULT 0 CHECK (balance >= 0), twice AS (2 * balance));
CREATE TABLE entry (account INT REFERENCES account ON DELETE CASCADE ON UPDATE SET NULL);
CREATE TABLE promise (account INT REFERENCES account DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE typed (i INTEGER, r REAL, t TEXT, n NUMERIC, b BLOB);
CREATE TABLE exact (i INTEGER PRIMARY KEY, t TEXT) STRICT, WITHOUT ROWID;
CREATE VIEW door AS SELECT a FROM result;
CREATE TRIGGER enters INSTEAD OF INSERT ON door BEGIN
	INSERT INTO result (a) VALUES (NEW.a);
	SELECT CASE NEW.a WHEN 'ignore' THEN RAISE(IGNORE) WHEN 'abort' THEN RAISE(ABORT, 'aborted')
		WHEN 'fail' THEN RAISE(FAIL, 'failed') WHEN 'rollback' THEN RAISE(ROLLBACK, 'rolled back') END;
	INSERT INTO result (b) VALUES (NEW.a);
END;
CREATE TRIGGER grows AFTER INSERT ON result WHEN NEW.d = 'grow' AND NEW.a < 5 BEGIN
	INSERT INTO result (a, d) VALUES (NEW.a + 1, 'grow');
END;
INSERT INTO account VALUES (1, 'Ada', 10), (2, 'Bob', 0), (3, 'Eve', 5);
INSERT INTO entry VALUES (1), (2), (2);
SQL
my $file = url() =~ s/^sqlite://r;
my @FORMS = ([qw(--locked-until locked_until)], [qw(--lock-key key-{id})]);
my $count;

sub objects
{
	return sql(q{SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view')}
		  . q{ AND name NOT REGEXP '^(ruststream_|sqlite_|jobs$)' ORDER BY name}) =~ /^(\w+)\|(\w+)$/mg;
}

# A case may have the options id_type and payload_type.
sub literal
{
	my ($case, $column, $value) = @_;
	my $type = $case->{"${column}_type"} // ($column eq 'id' ? 'INTEGER' : 'TEXT');

	return 'NULL' if !defined $value;
	return $value if $type =~ /INT|REAL|^$/;
	return "X'" . unpack('H*', $value) . "'" if $type eq 'BLOB';
	return "'" . $value =~ s/'/''/gr . "'";
}

must('install', url() . '?mode=rwc', '--wal');
my $installed = ClientTest::contents($file);

my %engine = (
	url => url(),
	literal => \&literal,
	new_queue => sub {
		my ($case) = @_;
		my ($id, $payload) = ($case->{id_type} // 'INTEGER', $case->{payload_type} // 'TEXT');
		my $rows = join ', ', map {
			sprintf '(%s, %s)', literal($case, id => $case->{ids}[$_]),
			  literal($case, payload => $case->{payloads}[$_])
		} 0 .. $#{ $case->{ids} };

		sql("CREATE TABLE jobs (id $id NOT NULL PRIMARY KEY, payload $payload, attempt INT, locked_until TEXT, done TEXT,"
			  . " outcome TEXT); INSERT INTO jobs (id, payload) VALUES $rows");
		must(
			'attach', url(),
			qw(jobs --id id --payload payload --attempt attempt --processed-at done --outcome outcome --create-index),
			@{ $FORMS[ $count++ % @FORMS ] });
	},
	reset => sub {
		unlink "$file-wal", "$file-shm";
		open(my $out, '>', $file) or die "$file: $!";
		print $out $installed;
		close $out or die "$file: $!";
		sql("PRAGMA synchronous = off; BEGIN; $SCHEMA COMMIT");
	},
	# The shell exits at the first error, which rolls back.  The guide names the two settings.
	type => sub {
		my ($case, $text) = @_;
		my $input = File::Temp->new;

		print $input join "\n", '.dbconfig dqs_dml off', 'PRAGMA foreign_keys = on; PRAGMA synchronous = off;',
		  $case->{off} ? "$text\n;" : ('BEGIN;', "$text\n;", 'COMMIT;'), '';
		close $input;
		my $output = `sqlite3 -batch -bail '$file' <$input 2>&1 >/dev/null`;
		return $? == 0 ? () : $output =~ /error near line \d+: (.*?)(?: \(\d+\))?$/m ? $1 : die "the shell: $output";
	},
	failures => sub {
		my $left = sql('SELECT group_concat(quote(id)) FROM jobs WHERE done IS NULL');
		return ($left eq '' ? () : (unfinished => $left)),
		  sql('SELECT id, message FROM ruststream_failure') =~ /^(.*?)\|(.*)$/mg;
	},
	# The dump shows the type of each value.
	tables => sub {
		my @names = grep { !/^(table|view)$/ } objects();
		return sql(".dump @names\nSELECT seq FROM sqlite_sequence WHERE name = 'account'");
	});

sub record
{
	return 'INSERT INTO result (' . join(', ', ('a' .. 'd')[ 0 .. $#_ ]) . ') VALUES (' . join(', ', @_) . ')';
}

my $STORE = record(qw(:id :payload :attempt));
my $TYPED = 'INSERT INTO typed VALUES (:payload, :payload, :payload, :payload, :payload); ' . record(':payload');
my @NAMES = (payloads => [qw(Kim ada Lee BOB)]);
my @JSON = (payloads => [ '{"account": 1, "items": [1, 2.5, "x"]}', '{"account": "2", "items": [null]}' ]);

compare(
	\%engine,
	# The types of the arguments
	[ 'texts', $STORE ],
	[ 'texts that look like numbers', $TYPED, payloads => [ '007', '1e3', ' 1', '', undef ] ],
	[ 'integers', $TYPED, payload_type => 'INTEGER', payloads => [ 0, '-9223372036854775807', '9007199254740993' ] ],
	[ 'reals', $TYPED, payload_type => 'REAL', payloads => [qw(0.1 1e300 0.30000000000000004)] ],
	[ 'a real without a fraction', record(':payload / 2'), payload_type => 'REAL', payloads => ['3.0'] ],
	[ 'bytes', $TYPED, payload_type => 'BLOB', payloads => [ "\0\xFF\0", 'abc', '' ] ],
	[ 'a column without a type', $TYPED, payload_type => '', payloads => [ 1, 1.5, q{'1'}, q{X'31'} ] ],
	[
		'arithmetic', record(':id / 2', ':attempt / 2', ':id + 1', ":id = '3'"),
		ids => [ 3, '9007199254740993' ],
		payloads => [ 1, 2 ]
	],
	[
		'an id that is text', record(':id', ':id = 7', ":id < '1'"),
		id_type => 'TEXT',
		ids => [qw(007 7)],
		payloads => [ 1, 2 ]
	],
	[
		'an id that is bytes', record(':id', 'length(:id)'),
		id_type => 'BLOB',
		ids => [ "\1\2", "\xFF" ],
		payloads => [ 1, 2 ]
	],
	[ 'a strict table', 'INSERT INTO exact VALUES (:payload, :id)', payloads => [qw(1 x 2.0 2.5)], fails => 1 ],
	[ 'LIMIT and OFFSET', 'INSERT INTO result (a) SELECT name FROM account ORDER BY id LIMIT :attempt OFFSET :id' ],

	# Expressions
	[
		'collations',
		record(
			q{(SELECT id FROM account WHERE name = :payload)},
			q{:payload = 'ADA'},
			q{:payload = 'Kim ' COLLATE RTRIM}),
		@NAMES
	],
	[ 'LIKE and GLOB', record(q{:payload LIKE 'A%'}, q{:payload GLOB 'K*'}, q{'a_' LIKE 'a\_' ESCAPE '\'}), @NAMES ],
	[
		'text functions',
		record('upper(:payload)', 'length(:payload)', q{printf('%.3s|%Q', :payload, :payload)}, 'hex(:payload)')
	],
	[ 'casts', record(map { "CAST(:payload AS $_)" } qw(INTEGER REAL NUMERIC BLOB)), payloads => [qw(12abc 1.50 -0)] ],
	[ 'an overflow', "$STORE; " . record('abs(-9223372036854775806 - :id)', ':id / 0'), fails => 1 ],
	[
		'times',
		record(
			q{datetime(:payload, '+1 month')},
			q{datetime(:payload, 'localtime')},
			'julianday(:payload)',
			':payload < CURRENT_TIMESTAMP'),
		payloads => [ '2001-01-31 12:00:00', '2999-07-01T00:00:00.5+05:45', 'never' ]
	],
	[ 'JSON', q{UPDATE account SET balance = balance + 1 WHERE id = json_extract(:payload, '$.account')}, @JSON ],
	[ 'json_each', q{INSERT INTO result (a, b) SELECT value, type FROM json_each(:payload, '$.items')}, @JSON ],
	[ 'malformed JSON', record(q{json_set(:payload, '$.id', :id)}), payloads => [ '{}', '{' ], fails => 1 ],

	# Queries
	[
		'a recursive query',
		'WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :id) INSERT INTO result (a) SELECT i FROM n'
	],
	[
		'windows',
		'INSERT INTO result (a, b) SELECT name, sum(balance) FILTER (WHERE id <> :id) OVER (ORDER BY id) FROM account'
	],
	[
		'joins and compounds',
		'INSERT INTO result (a) SELECT id FROM account LEFT JOIN entry ON account = id WHERE account IS NULL UNION SELECT :id EXCEPT VALUES (2)'
	],
	[ 'queries between writes', "SELECT * FROM account; $STORE; VALUES (1), (2); EXPLAIN QUERY PLAN SELECT 1; $STORE" ],
	[
		'an error in the last row of a query',
		"$STORE; SELECT json(iif(id = 3 AND :id = 2, '{', '1')) FROM account ORDER BY id",
		fails => 1
	],

	# Writes and conflicts
	[
		'an upsert',
		'INSERT INTO account (name) VALUES (:payload) ON CONFLICT (name) DO UPDATE SET balance = balance + :id', @NAMES
	],
	(   map {
			[
				"INSERT OR $_", "$STORE; INSERT OR $_ INTO account (name) VALUES ('new' || :id), (:payload); $STORE",
				@NAMES, fails => scalar !/IGNORE|REPLACE/
			]
		} qw(IGNORE REPLACE ABORT FAIL ROLLBACK)),
	[
		'RETURNING',
		'UPDATE account SET balance = balance + :id RETURNING *; DELETE FROM entry WHERE account = :id RETURNING 1'
	],
	[
		'UPDATE FROM',
		'UPDATE account SET balance = n + :id FROM (SELECT account, count(*) AS n FROM entry GROUP BY 1) WHERE account = id'
	],
	[
		'changes() and last_insert_rowid()',
		'INSERT OR IGNORE INTO account (name) VALUES (:payload); INSERT INTO result (a) SELECT last_insert_rowid() WHERE changes() = 1',
		@NAMES
	],
	[
		'a check and a generated column',
		'UPDATE account SET balance = balance - 4 WHERE id = :id; INSERT INTO result (a) SELECT twice FROM account',
		fails => 1
	],

	# Foreign keys and triggers
	[ 'a foreign key', "$STORE; INSERT INTO entry VALUES (:id)", fails => 1 ],
	[
		'actions of foreign keys',
		'DELETE FROM account WHERE id = 2 * :id; UPDATE account SET id = id + 10 WHERE id = :id'
	],
	[
		'a deferred key that holds',
		'INSERT INTO promise VALUES (:id + 10); INSERT INTO account (id) VALUES (:id + 10)'
	],
	[ 'a deferred key that fails', "$STORE; INSERT INTO promise VALUES (:id * :id % 5)", fails => 1 ],
	[
		'defer_foreign_keys',
		'PRAGMA defer_foreign_keys = on; INSERT INTO entry VALUES (:id + 10); INSERT INTO account (id) VALUES (:id + 10)'
	],
	[
		'RAISE', "INSERT INTO door VALUES (:payload); $STORE",
		payloads => [qw(ignore abort fail rollback pass)],
		fails => 1
	],
	[ 'a trigger does not recurse', record(':id', 0, 0, q{'grow'}) ],

	# Transactions
	[
		'savepoints',
		"SAVEPOINT a; $STORE; SAVEPOINT b; DELETE FROM account; ROLLBACK TO b; RELEASE a; SAVEPOINT left_open; $STORE"
	],
	[ 'an unknown savepoint', "$STORE; ROLLBACK TO a; SAVEPOINT a", fails => 1 ],
	[
		'statements that commit separately',
		"$STORE; INSERT OR FAIL INTO account (name) VALUES ('new' || :id), (:payload); $STORE", @NAMES,
		off => 1,
		fails => 1
	],
	[ 'own transactions', "BEGIN IMMEDIATE; $STORE; COMMIT; BEGIN; DELETE FROM account; ROLLBACK", off => 1 ],
	[
		'an error in an own transaction', "$STORE; BEGIN; $STORE; INSERT INTO entry VALUES (:id + 1); COMMIT",
		off => 1,
		fails => 1
	],

	# Definitions and utilities
	[
		'a new table',
		'CREATE TABLE IF NOT EXISTS made (a); CREATE INDEX IF NOT EXISTS made_a ON made (a); INSERT INTO made VALUES (:payload)'
	],
	[ 'a table that exists', "$STORE; CREATE TABLE made AS SELECT * FROM account", fails => 1 ],
	[
		'ALTER TABLE',
		'SELECT 1; ALTER TABLE typed ADD COLUMN more DEFAULT 7; INSERT INTO typed (i) VALUES (:id); INSERT INTO result (a) SELECT sum(more) FROM typed; ALTER TABLE typed DROP COLUMN more'
	],
	[
		'a temporary table',
		'CREATE TEMP TABLE scratch (n NOT NULL); INSERT INTO scratch VALUES (nullif(:id, 2)); INSERT INTO result (a) SELECT n FROM scratch; DROP TABLE scratch',
		fails => 1
	],
	[
		'full-text search',
		q{CREATE VIRTUAL TABLE IF NOT EXISTS made USING fts5 (body); INSERT INTO made VALUES (:payload); INSERT INTO result (a) SELECT count(*) FROM made('ada OR kim')},
		@NAMES
	],
	[ 'a later statement without its table', "$STORE; DELETE FROM missing", fails => 1 ],
	[
		'the settings',
		record(
			map { "(SELECT * FROM pragma_$_)" } qw(foreign_keys recursive_triggers legacy_alter_table trusted_schema))
	],
	[ 'maintenance', "$STORE; ANALYZE account; REINDEX account; PRAGMA integrity_check; VACUUM", off => 1 ],

	# The text itself
	[ 'comments and empty statements', "/* it's; */ $STORE;; -- it's; \n $STORE -- the end" ],
	[
		'quoted names',
		q{INSERT INTO "result" ([a], `b`, c) SELECT "name", ';', '\' FROM main.account WHERE "id" = :id}
	],
	[ 'an unknown name in double quotes', qq{$STORE; DELETE FROM account WHERE "deleted_at" IS NOT NULL}, fails => 1 ]);

done_testing();
