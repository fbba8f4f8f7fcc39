# A private MariaDB or MySQL server in a separate directory.  It ignores the machine's configuration and ends with the test.
#
#	my $server = MysqlServer->new(log_bin => undef, binlog_format => 'STATEMENT');
#	$server->sql('SELECT 1');           returns the result with spaces between columns, and NULL as "NULL"
#	my $session = $server->session;     opens a connection that stays open
#	$session->do('BEGIN');              executes a statement on it
#
# RUSTSTREAM_TEST_SERVER selects mariadb or mysql.  By default it is the first of these that is installed.  sql() accepts
# MariaDB's sequence names, such as "FROM seq_1_to_40", on both.
package MysqlServer;
use strict;
use warnings;

use Fcntl qw(LOCK_EX);
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::INET;
use IO::Socket::UNIX;
use Time::HiRes qw(sleep time);

use Poll;
use Session;

my %own;    # pids of servers, by the process that started them

# An overloaded machine makes searches slow too.  A worker would then use its cursor, which changes the order of tasks
# and the number of round trips.  Only builds for tests read this variable.
$ENV{RUSTSTREAM_NO_CURSOR} = 1;

sub tool
{
	my ($name) = @_;
	for my $place (split(/:/, $ENV{PATH}), '/usr/sbin', '/usr/local/sbin')
	{
		return "$place/$name" if -x "$place/$name";
	}
	return;
}

# Return the reason why no server of this kind can run here, or ''.
sub missing_kind
{
	my ($kind) = @_;
	for my $name ($kind eq 'mysql' ? qw(mysqld mysql) : qw(mariadbd mariadb-install-db mariadb))
	{
		return "there is no $name" unless tool($name);
	}
	# MariaDB installs links with MySQL's program names.
	return 'this mysqld belongs to MariaDB'
	  if $kind eq 'mysql' && `@{[tool('mysqld')]} --no-defaults --version 2>&1` =~ /MariaDB/;
	return '';
}

sub kind
{
	my ($found) = grep { missing_kind($_) eq '' } qw(mariadb mysql);
	return $ENV{RUSTSTREAM_TEST_SERVER} // $found // 'mariadb';
}

# Return the reason why no server can run here, or ''.
sub missing
{
	return missing_kind(kind());
}

# Small files and buffers are faster to create.
my @SMALL = qw(--innodb-buffer-pool-size=32M --loose-innodb-log-file-size=8M --loose-innodb-log-buffer-size=2M);

# Create a data directory with the server's own program.
sub install
{
	my ($self, $data, @options) = @_;
	my @command =
	  $self->{kind} eq 'mysql'
	  ? (tool('mysqld'), '--no-defaults', @SMALL, @options, '--initialize-insecure', '--secure-file-priv=NULL')
	  : (
		tool('mariadb-install-db'),
		'--no-defaults', @SMALL, @options,
		'--auth-root-authentication-method=normal',
		qw(--skip-test-db --force));
	my $log = `@command --datadir=$data --tmpdir=$self->{directory} 2>&1`;

	die "@command: $log\n" if $? != 0;
	return;
}

# Create this server's data directory.  If RUSTSTREAM_TEMPLATES names a directory, all tests copy one that is kept there.
sub make_data
{
	my ($self, @options) = @_;
	return $self->install("$self->{directory}/data", @options) unless $ENV{RUSTSTREAM_TEMPLATES};

	my $template = "$ENV{RUSTSTREAM_TEMPLATES}/" . join '', $self->{kind}, @options;
	open(my $lock, '>', "$template.lock") or die "$template.lock: $!\n";
	flock($lock, LOCK_EX) or die "$template.lock: $!\n";
	$self->install($template, @options) unless -d $template;
	system('cp', '-a', $template, "$self->{directory}/data") == 0 or die "cannot copy $template\n";
	return;
}

# Return an unused port of 127.0.0.1.
sub free_port
{
	my $socket = IO::Socket::INET->new(LocalAddr => '127.0.0.1', LocalPort => 0, Listen => 1) or die "socket: $!\n";
	return $socket->sockport;
}

# new(SETTING => VALUE, ..) starts a server with these settings; undef for a setting without a value.  kind selects the
# server, and with tcp => 1 it also listens on {port} of this machine.
sub new
{
	my ($class, %options) = @_;
	my $kind = delete $options{kind} // kind();
	my $port = delete $options{tcp} ? free_port() : 0;
	my $directory = tempdir("ruststream-$kind.XXXXXX", TMPDIR => 1, CLEANUP => 1);
	my $self = bless { directory => $directory, database => 'app', kind => $kind, port => $port }, $class;
	# The server refuses to run as root.  If root runs the tests, use the user nobody.
	my @user = $> == 0 ? ('--user=nobody') : ();
	my @settings = (@SMALL, qw(--innodb-flush-log-at-trx-commit=2 --sync-binlog=0));

	push @settings, $port ? ('--bind-address=127.0.0.1,127.0.0.2', "--port=$port") : '--skip-networking';
	# Turn off the log and the certificates, which are on by default.
	push @settings, qw(--mysqlx=OFF --secure-file-priv=NULL), exists $options{log_bin} ? () : '--skip-log-bin',
	  exists $options{ssl_cert} ? () : '--tls-version='
	  if $kind eq 'mysql';
	push @settings, '--skip-ssl' if $kind eq 'mariadb' && !exists $options{ssl_cert};
	chmod 0755, $directory;
	if ($> == 0)
	{
		my (undef, undef, $uid, $gid) = getpwnam('nobody') or die "there is no user nobody\n";
		chown $uid, $gid, $directory or die "chown: $!\n";
	}
	# MySQL's tables depend on this setting, so it must be the same when they are created.
	$self->make_data(@user,
		map { exists $options{$_} ? '--' . tr/_/-/r . "=$options{$_}" : () } 'lower_case_table_names');
	# A separate tmpdir, because a starting server deletes the temporary tables of other servers in the same one.
	$self->{command} = [
		tool($kind eq 'mysql' ? 'mysqld' : 'mariadbd'),
		'--no-defaults',
		@user,
		"--datadir=$directory/data",
		"--tmpdir=$directory",
		"--socket=$directory/socket",
		"--pid-file=$directory/pid",
		"--log-error=$directory/log.err",
		@settings,
		map { '--' . tr/_/-/r . (defined $options{$_} ? "=$options{$_}" : '') } sort keys %options
	];
	$self->start;
	if ($options{wsrep_on})
	{
		# A node of Galera accepts connections before it accepts writes.
		local $self->{database} = '';
		$self->wait_for("SHOW STATUS LIKE 'wsrep_ready'", 'wsrep_ready ON');
	}
	# Another node of the cluster may have created it.
	$self->sql('CREATE DATABASE IF NOT EXISTS app', '');
	$self->make_sequence if $kind eq 'mysql';
	return $self;
}

# Replacements for MariaDB's sequences on MySQL; see readable.
sub make_sequence
{
	my ($self) = @_;
	$self->sql(
		'CREATE DATABASE sequence; CREATE TABLE sequence.numbers (seq INT PRIMARY KEY); SET cte_max_recursion_depth = 5000;'
		  . 'INSERT INTO sequence.numbers WITH RECURSIVE n (seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM n WHERE seq < 5000) SELECT seq FROM n',
		'');
	return;
}

# Return SQL in the server's own syntax.
sub readable
{
	my ($self, $text) = @_;
	$text =~ s/\bseq_1_to_(\d+)\b(?! AS)/seq_1_to_$1 AS seq_1_to_$1/g if $self->{kind} eq 'mysql';
	$text =~ s/\bseq_1_to_(\d+) AS/(SELECT seq FROM sequence.numbers WHERE seq <= $1) AS/g if $self->{kind} eq 'mysql';
	return $text;
}

# Return innodb_snapshot_isolation, ON or OFF, or '' if the server does not have it, like MySQL.
sub checks_snapshot
{
	my ($self) = @_;
	return $self->sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'", '') =~ / (ON|OFF)$/ ? $1 : '';
}

sub is_mariadb { return $_[0]{kind} eq 'mariadb'; }

sub start
{
	my ($self) = @_;
	my $pid = fork() // die "fork: $!\n";

	if ($pid == 0)
	{
		open(STDOUT, '>>', "$self->{directory}/output");
		open(STDERR, '>&', \*STDOUT);
		exec { $self->{command}[0] } @{ $self->{command} } or die "$self->{command}[0]: $!\n";
	}
	$self->{pid} = $pid;
	$own{$pid} = $$;
	for (1 .. 3000)
	{
		return if IO::Socket::UNIX->new(Peer => $self->socket) && eval { $self->sql('SELECT 1', '') eq '1' };
		die "the server did not start: see $self->{directory}/log.err\n" if waitpid($pid, 1) == $pid;
		sleep 0.02;
	}
	die "the server did not answer: $@";
}

sub stop
{
	my ($self, $signal) = @_;
	kill $signal // 'TERM', $self->{pid};
	waitpid($self->{pid}, 0);
	delete $own{ $self->{pid} };
	return;
}

END
{
	my $status = $?;
	for my $pid (grep { $own{$_} == $$ } keys %own)
	{
		kill 'KILL', $pid;
		waitpid($pid, 0);
	}
	$? = $status;
}

# Return a socket whose connections are forwarded to the server, and the forwarding process.  At the first
# START TRANSACTION or DO 0 after SIGUSR1, the process stops forwarding on existing connections and creates the file
# SOCKET-silent.  It waits for such a statement because the client has no timeout inside a transaction.
sub forward
{
	my ($self) = @_;
	my $place = "$self->{directory}/forwarded";
	my $listening = IO::Socket::UNIX->new(Local => $place, Listen => 10) or die "socket: $!\n";
	my $pid = fork() // die "fork: $!\n";

	if ($pid == 0)
	{
		my $open = IO::Select->new($listening);
		my (%other, $is_signalled);
		local $SIG{USR1} = sub { $is_signalled = 1; };
		local $SIG{PIPE} = 'IGNORE';    # A client may have given up its connection.
		while (1)
		{
			for my $from ($open->can_read)
			{
				if ($from == $listening)
				{
					my @ends = ($listening->accept, IO::Socket::UNIX->new(Peer => $self->socket));
					@other{@ends} = reverse @ends;
					$open->add(@ends);
				}
				elsif ($other{$from} && sysread $from, my $bytes, 65536)
				{
					if ($is_signalled && $bytes =~ /START TRANSACTION|DO 0/)
					{
						$is_signalled = 0;
						$open = IO::Select->new($listening);
						open(my $silent, '>', "$place-silent") or die "$place-silent: $!\n";
						last;
					}
					syswrite $other{$from}, $bytes;
				}
				elsif (my $to = delete $other{$from})
				{
					delete $other{$to};
					$open->remove($from, $to);
				}
			}
		}
	}
	$own{$pid} = $$;
	return ($place, $pid);
}

sub url { my ($self, $user) = @_; return 'mysql://' . ($user // 'root') . "\@/app?socket=$self->{directory}/socket"; }
sub socket { return $_[0]{directory} . '/socket'; }

sub client
{
	my ($self, @options) = @_;
	# MariaDB's shell requires TLS since 11.4.  MySQL's refuses commands such as "connect" since 9.4, unless it gets an
	# option that older shells lack.
	$self->{shell_options} //=
	  [ $self->is_mariadb ? '--skip-ssl' : `@{[tool('mysql')]} --no-defaults --help` =~ /^ *(--commands)\b/m ];
	return (
		tool($self->{kind}),
		'--no-defaults', @{ $self->{shell_options} },
		'-S', "$self->{directory}/socket", '-u', 'root', '-N', '-B', '--default-character-set=utf8mb4', @options);
}

# Execute statements in a new connection to a database, or to none of the tests' for ''.  Die after an error.
sub sql
{
	my ($self, $text, $database) = @_;

	$self->{shell} //= Session->new($self->client('--unbuffered'));
	my ($answer, $well) = $self->{shell}->try(
		join "\n",
		'connect ' . (($database // $self->{database}) || 'mysql'),
		$self->readable($text),
		'\g', 'DELIMITER ;', 'connect mysql');
	die "$text: $answer\n" unless $well;
	chomp $answer;
	return $answer =~ tr/\t/ /r;
}

# Empty ruststream's tables and the named ones, and drop all others.  This is cheaper than a new database.
sub reset
{
	my ($self, @kept) = @_;
	my %is_kept = map { $_ => 1 } @kept;
	my @tables = grep { $_ ne 'ruststream_version' } $self->sql('SHOW FULL TABLES') =~ /^(\S+) BASE TABLE$/mg;

	$self->sql(
		join ';',
		'SET foreign_key_checks = 0',
		map { $is_kept{$_} || /^ruststream_/ ? "DELETE FROM $_" : "DROP TABLE $_" } @tables);
	return;
}

# Poll until a query returns the expected result.  Die after a minute.
sub wait_for
{
	my ($self, $text, $wanted) = @_;
	my $found;

	# InnoDB refreshes its list of transactions only after 0.1 s without a reader.
	poll(sub { ($found = $self->sql($text)) eq $wanted }, time() + 60, $text =~ /innodb_trx/i ? 0.11 : 0)
	  or die "waited for \"$wanted\" but found \"$found\": $text\n";
	return 1;
}

# Kill the other sessions whose row in PROCESSLIST meets a condition, by default those of the database app.  Return their
# ids.  A session can still hold its locks afterwards.
sub kill_sessions
{
	my ($self, $condition) = @_;
	$condition //= "DB = 'app'";
	my @ids = split /\n/,
	  $self->sql("SELECT ID FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND $condition");

	# KILL fails if the session has ended meanwhile.
	eval { $self->sql("KILL $_") } for @ids;
	return @ids;
}

# Wait until the server has ended the sessions of killed processes.  Until then they hold their locks.
sub wait_until_alone
{
	my ($self) = @_;
	return $self->wait_for(
		"SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE DB = 'app' AND ID <> CONNECTION_ID()", 0);
}

sub session
{
	my ($self) = @_;
	my $session = Session->new($self->client('--unbuffered', '-f', $self->{database}));
	$session->{id} = $session->do('SELECT CONNECTION_ID()');
	return $session;
}

1;
