"""The client: processes of "ruststream work" that serve a SQLite file, or a MariaDB or MySQL server."""

import contextlib
import json
import random
import signal
import sqlite3
import subprocess
import time

import pymysql
from process import Service, Trace, frozen
from subject import CANCELLED, SNOOZED, WORKER, Subject, examine

LEASE = ['--locked-until', 'locked_until']
KEY = ['--lock-key', 'torture-{id}']
FIFO = ['--group', 'group_name', '--fifo']
PARTITION_KEY = ['--partition-key', 'partition_key']

# A queue's name, the options of attach that belong to it, and the number of processes that serve it.
LEASES = {
	'lease': (LEASE, 2),
	'lease_fifo': (LEASE + FIFO, 2),
	'lease_partition_keys': (LEASE + PARTITION_KEY, 2),
}
SQLITE = {
	**LEASES,
	'advisory_lock': (KEY, 1),
}
MARIADB = {
	'row_lock': ([], 2),
	'row_lock_fifo': (FIFO, 2),
	'row_lock_partition_keys': (PARTITION_KEY, 2),
	**LEASES,
	'advisory_lock': (KEY, 2),
}

# effect.sql explains the columns.
HANDLER = """INSERT INTO effect (queue, id, times, was_delayed, group_key, turn)
	SELECT '{queue}', :id, 1, (SELECT retry_after > '2001-01-01' FROM {queue} WHERE id = :id), NULLIF(:payload, ''), 1 + COALESCE(MAX(e.turn), 0)
	FROM effect AS e WHERE e.queue = '{queue}' AND e.group_key = :payload """

SERVER = 'the server'
ALTER = 'ALTER TABLE added or dropped a column of a queue'


class Worker(Service):
	def __init__(self, queue, command, log):
		super().__init__(command, log)
		self.queue = queue
		self.trace = Trace(log, '()')


class Client(Subject):
	kinds = {WORKER: 1}
	accidents = [ALTER]
	awaited = [CANCELLED, SNOOZED]
	pause = 0.015
	subscribe_options = []
	workers = ()

	def set_up(self):
		# The kills (kind, time, queue) after which the queue has had no delivery yet.
		self.open_kills = []
		self.cancelled = {name: [] for name in self.queues}
		# The tasks whose cancel has failed.  It may have committed before its server was killed.
		self.in_doubt = {name: set() for name in self.queues}
		self.url = self.start_engine(self.disk or self.place)
		self.sql('CREATE TABLE published (queue VARCHAR(40), id BIGINT, PRIMARY KEY (queue, id))',
			'CREATE TABLE effect (queue VARCHAR(40), id BIGINT, times INT, was_delayed INT, group_key VARCHAR(40), turn BIGINT, UNIQUE (queue, id))',
			'CREATE INDEX effect_turn ON effect (queue, group_key, turn)')
		self.call('install')
		for name, (roles, processes) in self.queues.items():
			# A constant keeps the tasks of a group or key in the order of their ids, whatever the clock does.
			default = "'2000-01-01'" if 'fifo' in name or 'keys' in name else self.clock
			self.sql(f"""CREATE TABLE {name} (id {self.identity}, group_name VARCHAR(40), partition_key VARCHAR(40), payload VARCHAR(40) NOT NULL,
				attempt INT, retry_after {self.time_type} NOT NULL DEFAULT {default}, locked_until {self.time_type},
				processed_at {self.time_type}, outcome VARCHAR(20))""")
			self.call('attach', name, '--id', 'id', '--payload', 'payload', '--attempt', 'attempt', '--retry-after', 'retry_after',
				'--processed-at', 'processed_at', '--outcome', 'outcome', '--guard', '--retention', '0s' if 'keys' in name else '1s', '--create-index', *roles)
			# A snoozed task would lose its place in a FIFO group.
			handler = (HANDLER + self.handler_end).format(queue=name, snoozes='0' if 'fifo' in name else ':id % 50 = 1')
			# Only the policy "retry" keeps a row's place in its FIFO group.
			self.call('subscribe', name, name, '--handler', handler, '--lease', '1s', '--poll-interval', '100ms',
				*(['--on-error', 'retry'] if 'fifo' in name else []), *self.subscribe_options)
			for number in range(processes):
				worker = Worker(name, [self.options.client, 'work', self.url, name, '--trace'], f'{self.place}/{name}-{number}')
				self.workers += (worker,)
				self.cleanup.callback(worker.end)
		self.repeat(lambda: self.attempt(self.publish), 0.05)
		self.repeat(lambda: self.attempt(self.alter_table), 2)
		self.repeat(lambda: self.attempt(self.cancel), 0.1)

	def call(self, command, *arguments):
		result = subprocess.run([self.options.client, command, self.url, *arguments], check=False, capture_output=True, text=True)
		if result.returncode != 0:
			raise RuntimeError(result.stderr)
		return result.stdout

	def sql(self, *statements):
		"""Execute statements in one transaction.  Return the rows of the last one."""
		with contextlib.closing(self.until(self.connect, 'a connection', 0.05)) as connection:
			cursor = connection.cursor()
			for statement in statements:
				cursor.execute(statement)
			rows = cursor.fetchall()
			connection.commit()
			return rows

	def attempt(self, work):
		"""Call a function with a connection.  Ignore a killed server and a full disk."""
		if connection := self.connect():
			with contextlib.suppress(sqlite3.OperationalError, pymysql.OperationalError, pymysql.InternalError), contextlib.closing(connection):
				work(connection)

	def alter_table(self, connection):
		name = random.choice(list(self.queues))
		cursor = connection.cursor()
		cursor.execute(f'SELECT * FROM {name} LIMIT 0')
		cursor.execute(f'ALTER TABLE {name} ' + ('DROP note' if cursor.description[-1][0] == 'note' else 'ADD note INT'))
		self.events[ALTER] += 1

	def cancel(self, connection):
		"""Cancel one of the oldest tasks of a queue, which may be running."""
		name = random.choice(list(self.queues))
		cursor = connection.cursor()
		cursor.execute(f'SELECT id FROM {name} WHERE processed_at IS NULL ORDER BY id LIMIT 1 OFFSET {random.randrange(5)}')
		rows = cursor.fetchall()
		connection.commit()
		for row, in rows:
			try:
				if json.loads(self.call('cancel', name, str(row), '--json'))['cancelled']:
					self.cancelled[name].append(row)
					self.events[CANCELLED] += 1
			except RuntimeError:
				self.in_doubt[name].add(row)

	def publish(self, connection):
		for name in self.queues:
			self.add_tasks(connection.cursor(), name)
			connection.commit()

	@staticmethod
	def add_tasks(cursor, name):
		"""Add five tasks if fewer than 50 wait."""
		cursor.execute(f'SELECT COUNT(*) FROM {name} WHERE processed_at IS NULL')
		if cursor.fetchall()[0][0] < 50:
			for _ in range(5):
				# The client serves one FIFO group per subscription.
				key = name if 'fifo' in name else f'key {random.randrange(10)}'
				payload = key if 'fifo' in name or 'keys' in name else ''
				cursor.execute(f"INSERT INTO {name} (group_name, partition_key, payload) VALUES ('{name}', '{key}', '{payload}')")
				cursor.execute(f"INSERT INTO published VALUES ('{name}', {cursor.lastrowid})")

	def look(self):
		for worker in self.workers:
			text = worker.trace.read()
			self.has_met_full_disk |= ' is full' in text
			self.events[SNOOZED] += text.count('SETTLE snooze')
			if worker.trace.callers:
				worker.trace.callers.clear()
				for kind, killed_at, queue in self.open_kills:
					if queue == worker.queue:
						self.times[kind].append(time.monotonic() - killed_at)
				self.open_kills = [each for each in self.open_kills if each[2] != worker.queue]
			if (status := worker.keep_running()) is not None:
				worker.trace.clear()
				if status < 0:
					self.problems.append(f'A worker of {worker.queue} crashed with {signal.Signals(-status).name}.')

	def step_of(self, worker):
		"""Return the step in which a kill would hit the worker, or None if it is no target now."""
		return worker.trace.steps.get(0)

	def strike(self, kind, steps):
		workers = [worker for worker in self.workers if self.step_of(worker) in steps]
		if not workers:
			return None
		worker = random.choice(workers)
		with frozen(worker.pid) as is_alive:
			self.look()
			step = self.step_of(worker)
			if not is_alive or step not in steps:
				return None
			self.open_kills.append((kind, time.monotonic(), worker.queue))
			victim = worker if kind == WORKER else self.server
			victim.end()
		victim.start()
		for interrupted in [worker] if kind == WORKER else self.workers:
			interrupted.trace.read()
			interrupted.trace.clear()
		if kind == SERVER:
			self.sql('SELECT 1')
		return step

	def finish(self):
		return list(map(self.result, self.queues))

	def result(self, name):
		with self.reported():
			self.until_none_left(lambda: self.sql(f'SELECT COUNT(*) FROM {name} WHERE processed_at IS NULL')[0][0], f'the last tasks of {name}')
		self.wait_for_pruning(name)
		published = {row for row, in self.sql(f"SELECT id FROM published WHERE queue = '{name}'")}
		effects = self.sql(f"SELECT id, times, was_delayed, group_key, turn FROM effect WHERE queue = '{name}' ORDER BY turn")
		in_doubt = self.in_doubt[name].difference(self.cancelled[name], (effect[0] for effect in effects))
		return examine(name, published, effects, cancelled=[*self.cancelled[name], *in_doubt])


class Sqlite(Client):
	name = f'The client, SQLite {sqlite3.sqlite_version}'
	queues = SQLITE
	handler_end = """ON CONFLICT (queue, id) DO UPDATE SET times = times + 1; SELECT ruststream_retry() WHERE :attempt = 1 AND :id % 50 = 0;
		SELECT ruststream_snooze(0.02) WHERE {snoozes} AND random() > 0"""
	identity = 'INTEGER PRIMARY KEY AUTOINCREMENT'
	time_type = 'TEXT'
	clock = "(strftime('%Y-%m-%d %H:%M:%f', 'now'))"

	def start_engine(self, directory):
		self.file = f'{directory}/queue.db'
		self.sql('PRAGMA journal_mode = wal')
		return f'sqlite:{self.file}'

	def connect(self):
		return sqlite3.connect(self.file, timeout=30)


class SharingSqlite(Sqlite):
	name = f'{Sqlite.name}, with shared commits'
	queues = LEASES
	subscribe_options = ['--deliveries-per-commit', '10']

	def step_of(self, worker):
		"""Kill only in a shared transaction.  A new worker begins with single commits, so random kills would miss those."""
		return super().step_of(worker) if worker.trace.settled[0] > 1 else None


class Mariadb(Client):
	name = 'The client, MariaDB'
	kinds = {WORKER: 99, SERVER: 1}
	queues = MARIADB
	handler_end = """ON DUPLICATE KEY UPDATE times = effect.times + 1;
		SET @ruststream_outcome = IF(:attempt = 1 AND :id % 50 = 0, 'retry', IF({snoozes} AND RAND() < 0.5, 'snooze', NULL)),
			@ruststream_delay = 0.02"""
	identity = 'BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY'
	time_type = 'DATETIME(6)'
	clock = '(UTC_TIMESTAMP(6))'
	database = None
	url_parameters = ''
	program = '/usr/sbin/mariadbd'
	installation = ['mariadb-install-db', '--auth-root-authentication-method=normal', '--skip-test-db', '--force']
	settings = ['--innodb-log-file-size=8M']

	def start_engine(self, directory):
		settings = ['--no-defaults', f'--datadir={directory}/data', f'--tmpdir={self.place}', *self.settings]
		installer, *options = self.installation
		subprocess.run([installer, *settings, *options], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
		self.server = Service([self.program, *settings, f'--socket={self.place}/socket', '--skip-networking'], f'{self.place}/log')
		self.cleanup.callback(self.server.end)
		self.name += ' ' + self.sql('CREATE DATABASE app', 'SELECT VERSION()')[0][0].split('-')[0]
		self.database = 'app'
		return f'mysql://root@/app?socket={self.place}/socket{self.url_parameters}'

	def connect(self):
		"""Return a connection, or None if the server is unavailable."""
		with contextlib.suppress(pymysql.OperationalError):
			return pymysql.connect(unix_socket=f'{self.place}/socket', user='root', database=self.database)
		return None

	def look(self):
		self.server.keep_running()
		super().look()


class Mysql(Mariadb):
	name = 'The client, MySQL'
	program = 'mysqld'
	installation = ['mysqld', '--initialize-insecure']
	settings = ['--innodb-redo-log-capacity=16M', '--skip-log-bin', '--loose-mysqlx=off', '--secure-file-priv=NULL']


class MariadbWithoutPipeline(Mariadb):
	name = 'The client without pipelining, MariaDB'
	url_parameters = '&pipeline=off'


class MysqlWithoutPipeline(Mysql):
	name = 'The client without pipelining, MySQL'
	url_parameters = '&pipeline=off'
