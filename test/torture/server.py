"""A subject with a private PostgreSQL server."""

import contextlib
import os
import random
import re
import shutil
import signal
import subprocess
import tempfile

import psycopg
from process import Service, Trace, kill, state_of
from subject import CANCELLED, Subject, read_file

POSTMASTER = 'the postmaster'
FAIL_OVER = 'all server processes, and a standby is promoted'

# A small server recovers quickly.  fsync makes no difference, because the operating system survives the kills.
SETTINGS = """
listen_addresses = ''
max_connections = 40
max_worker_processes = 12
max_prepared_transactions = 1
shared_buffers = 16MB
max_wal_size = 64MB
wal_keep_size = 32MB
fsync = off
jit = off
dynamic_shared_memory_type = mmap
log_line_prefix = '%p|%e|'
log_error_verbosity = terse
log_min_error_statement = panic
"""

# Crashes that no kill has caused, and findings of the sanitizers.
DEFECT = re.compile(r'((?:\(PID (\d+)\) was terminated by signal (?![39]:)|PANIC:(?!.*No space left)|TRAP:|ERROR: \w+Sanitizer|runtime error:).*)')
FULL_DISK_PANIC = re.compile(r'(\d+)\|\w+\|PANIC:.*No space left')


def find_defects(text, excused):
	"""Return the defects in a part of the log.  Add the processes that abort because of a full disk to the set "excused"."""
	excused.update(FULL_DISK_PANIC.findall(text))
	return [line for line, pid in DEFECT.findall(text) if pid not in excused]


class Postgres(Subject):
	server_settings = ''

	def set_up(self):
		self.log = f'{self.place}/log'
		self.excused = set()
		# Clients find the current primary through this link.
		self.host = f'{self.place}/primary'
		self.set_clock(0)
		home = self.make_directory()
		data = f'{home}/data'
		self.call('initdb', '-D', data, '-U', 'postgres', '-A', 'trust', '-E', 'UTF8', '--locale=C', '--no-sync', '--wal-segsize=1')
		with open(f'{data}/postgresql.conf', 'a', encoding='utf-8') as file:
			file.write(SETTINGS + self.server_settings + (read_file(self.options.settings) if self.options.settings else ''))
		self.server = self.start_server(home)
		os.symlink(home, self.host)
		self.trace = Trace(self.log, r'(\d+)\|00000\|(?:LOG|NOTICE):  ')
		self.sql('CREATE ROLE app LOGIN', 'GRANT CREATE ON DATABASE postgres TO app', 'CREATE SCHEMA app AUTHORIZATION app', role='postgres')
		self.sql(read_file('effect.sql'))
		self.name += f", PostgreSQL {self.sql('SHOW server_version')[0][0].split()[0]}"

	def make_directory(self):
		"""Create a directory for the socket and the data of a server."""
		return tempfile.mkdtemp(dir=self.disk or self.place)

	def call(self, program, *arguments):
		subprocess.run([f'{self.options.bindir}/{program}', *arguments], check=True, stdout=subprocess.DEVNULL, process_group=0)

	def start_server(self, home):
		server = Service([f'{self.options.bindir}/postgres', '-D', f'{home}/data', '-k', home], self.log,
			LD_PRELOAD=self.options.preload, TORTURE_CLOCK=f'{self.place}/clock')
		self.cleanup.callback(server.end, signal.SIGQUIT)
		return server

	def set_clock(self, seconds):
		"""Set the clock of all server processes this many seconds ahead of the machine's."""
		file = os.open(f'{self.place}/clock', os.O_WRONLY | os.O_CREAT)
		os.pwrite(file, int(seconds * 1_000_000).to_bytes(8, 'little', signed=True), 0)
		os.close(file)

	def look(self):
		self.server.keep_running()
		self.read_log(self.trace.read())

	def read_log(self, text):
		self.problems += find_defects(text, self.excused)
		self.has_met_full_disk |= 'No space left' in text

	# ------------------------------------------------------------------ statements

	def attempt(self, *statements, role='app'):
		"""Execute statements in a new session.  Return the last one's cursor, or None if the server could not serve them."""
		with contextlib.suppress(psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
			with psycopg.connect(host=self.host, user=role, dbname='postgres', autocommit=True) as connection:
				return [connection.execute(statement) for statement in statements][-1]
		return None

	def sql(self, *statements, role='app'):
		"""Execute statements as soon as the server is available.  Return the last one's rows."""
		cursor = self.until(lambda: self.attempt(*statements, role=role), f'the server to execute {statements[-1][:100]}', 0.05)
		return cursor.fetchall() if cursor.description else []

	def ids(self, query, role='app'):
		return {int(row) for row, in self.sql(query, role=role)}

	def published(self, queue):
		return self.ids(f"SELECT id FROM published WHERE queue = '{queue}'")

	def cancelled(self, queue):
		return [row for row, in self.sql(f"SELECT id FROM cancelled WHERE queue = '{queue}'")]

	def cancel(self, queue):
		"""Cancel the oldest task, which is probably running, or a later one.  Record that in the same transaction."""
		if cursor := self.attempt(f"""INSERT INTO cancelled SELECT '{queue}', id
			FROM (SELECT id FROM "{queue}" WHERE processed_at IS NULL ORDER BY id OFFSET {random.choice([0, 0, 1, 5])} LIMIT 1) AS task
			WHERE ruststream.cancel('"{queue}"', id)"""):
			self.events[CANCELLED] += cursor.rowcount

	def effects(self, queue):
		return self.sql(f"SELECT id, times, was_delayed, group_key, turn FROM effect WHERE queue = '{queue}' ORDER BY turn")

	# ----------------------------------------------------------------------- kills

	def processes(self, title=''):
		"""Return the ids of the postmaster's children whose title begins like this."""
		found = []
		with contextlib.suppress(OSError):
			for child in read_file(f'/proc/{self.server.pid}/task/{self.server.pid}/children').split():
				with contextlib.suppress(OSError):
					if not title or read_file(f'/proc/{child}/cmdline').startswith(f'postgres: {title}'):
						found.append(int(child))
		return found

	def prepare(self, kind):
		if kind == FAIL_OVER:
			self.sql('SELECT')
			self.standby_home = self.make_directory()
			self.call('pg_basebackup', '-h', os.readlink(self.host), '-U', 'postgres', '-D', f'{self.standby_home}/data', '-R', '-c', 'fast', '--no-sync')
			self.standby = self.start_server(self.standby_home)
			self.until(lambda: self.sql("SELECT pid FROM pg_stat_replication WHERE state = 'streaming'", role='postgres'), 'the standby', 0.05)

	def fail_over(self):
		"""Kill all processes of the server, and promote the standby."""
		children = self.processes()
		for pid in [self.server.pid, *children]:
			kill(pid)
		self.server.end()
		self.server = self.standby
		old = os.readlink(self.host)
		self.remove_shared_memory(f'{old}/data')
		os.unlink(self.host)
		os.symlink(self.standby_home, self.host)
		self.call('pg_ctl', 'promote', '--no-wait', '-D', f'{self.standby_home}/data')
		self.wait_for_exit(children)
		shutil.rmtree(old, ignore_errors=True)

	@staticmethod
	def remove_shared_memory(data):
		"""Remove the System V segment of a killed server that will not start again."""
		segment = read_file(f'{data}/postmaster.pid').splitlines()[6].split()[1]
		subprocess.run(['ipcrm', '--shmem-id', segment], check=True)

	def wait_for_exit(self, pids):
		self.until(lambda: all(state_of(pid) in 'ZX' for pid in pids), 'the exit of the old processes')
