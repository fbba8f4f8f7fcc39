"""Kill the servers of a Citus cluster and move its shards while tasks are delivered.  "script/torture citus" runs this."""

import argparse
import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time

import psycopg
from process import Service, frozen, kill, state_of
from server import find_defects
from subject import read_file

# The intervals are short, so that the cluster recovers before the next event.
SETTINGS = """
shared_preload_libraries = 'citus, ruststream'
listen_addresses = ''
max_worker_processes = 24
max_replication_slots = 30
max_wal_senders = 30
shared_buffers = 32MB
max_wal_size = 64MB
wal_level = logical
wal_retrieve_retry_interval = 50ms
wal_receiver_status_interval = 1s
deadlock_timeout = 200ms
fsync = off
jit = off
dynamic_shared_memory_type = mmap
log_line_prefix = '%p|%e|'
citus.node_conninfo = 'sslmode=disable'
citus.recover_2pc_interval = 300ms
ruststream.crash_restart_delay = 100ms
"""
PATIENCE = 120  # seconds
TENANTS = 1000

# The kinds of tasks, with their weights.  The function "work" in citus.sql interprets the words.
KINDS = {'own': 30, 'other': 20, 'own other': 5, 'own reference': 3, 'reference': 1, 'own publishes': 8, 'own fails': 5, 'other fails': 3,
	'own other snoozes': 3, 'own other rejected': 2, 'own other hopeless': 1}


def until(condition, what):
	deadline = time.monotonic() + PATIENCE
	while not (result := condition()):
		if time.monotonic() > deadline:
			raise TimeoutError(f'waited {PATIENCE} s for {what}')
		time.sleep(0.05)
	return result


class Server:
	def __init__(self, options, place, port):
		self.host, self.port, self.log = place, port, f'{place}/{port}.log'
		data = f'{place}/{port}'
		subprocess.run([f'{options.bindir}/initdb', '-D', data, '-U', 'postgres', '-A', 'trust', '-E', 'UTF8', '--locale=C', '--no-sync',
			'--wal-segsize=1'], check=True, stdout=subprocess.DEVNULL)
		with open(f'{data}/postgresql.conf', 'a', encoding='utf-8') as file:
			file.write(f"{SETTINGS}citus.local_hostname = '{place}'\n{read_file(options.settings)}")
		self.service = Service([f'{options.bindir}/postgres', '-D', data, '-k', place, '-p', str(port)], self.log)
		self.address = f"'{place}', {port}"

	def connect(self, role):
		return psycopg.connect(host=self.host, port=self.port, user=role, dbname='postgres', autocommit=True,
			options=f'-c statement_timeout={PATIENCE}s')

	def sql(self, *statements, role='postgres'):
		"""Execute statements in a new session, and return the last one's rows."""
		with self.connect(role) as connection:
			cursor = [connection.execute(statement) for statement in statements][-1]
			return cursor.fetchall() if cursor.description else []

	def is_up(self):
		self.service.keep_running()
		with contextlib.suppress(psycopg.OperationalError):
			return self.sql('SELECT true')
		return False

	def wait(self):
		until(self.is_up, f'server {self.port}')

	def kill(self):
		"""Kill all processes, and start the server again."""
		postmaster = self.service.pid
		with frozen(postmaster):
			children = [int(child) for child in read_file(f'/proc/{postmaster}/task/{postmaster}/children').split()]
			for pid in [*children, postmaster]:
				kill(pid)
		self.service.end()
		until(lambda: all(state_of(pid) in 'ZX' for pid in children), 'the exit of the old processes')
		self.wait()


class Publisher(threading.Thread):
	"""Publishes tasks, and records them in the same transaction.  Some of them are due later, so every shard has tasks when it moves."""

	def __init__(self, server):
		super().__init__(daemon=True)
		self.server = server
		self.tokens = (f'{server.port}-{number}' for number in itertools.count())
		self.committed = set()
		self.is_done = threading.Event()

	def publish(self, connection):
		prefix = random.choice(['', '', 'local_']) if self.server.port == 1 else ''
		kinds = random.choices(list(KINDS), KINDS.values(), k=random.choice([1, 1, 12]))
		rows = [(random.randrange(TENANTS), next(self.tokens), kind) for kind in kinds]
		connection.execute('BEGIN')
		connection.execute(f'INSERT INTO {prefix}task (tenant, token, kind, retry_after) VALUES '
			+ ', '.join(f"({tenant}, '{token}', '{kind}', now() + '{random.choice([0, 0, 1, 3])} s')" for tenant, token, kind in rows))
		connection.execute(f"INSERT INTO {prefix}published VALUES {', '.join(map(str, rows))}")
		if connection.execute('COMMIT' if random.random() < 0.95 else 'ROLLBACK').statusmessage == 'COMMIT':
			self.committed.update(token for _, token, _ in rows)

	def cancel(self, connection):
		"""Cancel the task that is due first, and record that as its effect in the same transaction."""
		prefix = random.choice(['', '', 'local_']) if self.server.port == 1 else ''
		first = f'SELECT id, tenant, token FROM {prefix}task WHERE processed_at IS NULL ORDER BY retry_after LIMIT 1'
		for row, tenant, token in connection.execute(first).fetchall():
			with connection.transaction():
				if connection.execute(f"SELECT ruststream.cancel('{prefix}task', {row})").fetchone()[0]:
					connection.execute(f"INSERT INTO {prefix}effect VALUES ({tenant}, '{token}', 'cancelled')")

	def run(self):
		while not self.is_done.wait(0.05):
			with contextlib.suppress(psycopg.Error), self.server.connect('app') as connection:
				while not self.is_done.wait(0.05):
					self.publish(connection)
					if random.random() < 0.2:
						self.cancel(connection)


class Cluster:
	def __init__(self, options, servers):
		self.servers = servers
		self.coordinator, *self.nodes, self.spare = servers
		self.sql = self.coordinator.sql
		for server in servers:
			server.wait()
			server.sql('CREATE ROLE app LOGIN', 'CREATE EXTENSION citus')
		self.sql(f'SELECT citus_set_coordinator_host({self.coordinator.address})', *(f'SELECT citus_add_node({node.address})' for node in self.nodes),
			'CREATE EXTENSION ruststream', 'CREATE SCHEMA app AUTHORIZATION app')
		subprocess.run([f'{options.bindir}/psql', '-Xq', '-v', 'ON_ERROR_STOP=1', '-h', self.coordinator.host, '-p', str(self.coordinator.port), 'postgres', 'app'],
			input=read_file('citus.sql'), text=True, check=True, stdout=subprocess.DEVNULL)

	# ---------------------------------------------------------------------- events
	# Each returns its name for the report, or None if it was not possible.

	def kill_node(self):
		random.choice(self.nodes).kill()
		return 'kill of a node'

	def kill_coordinator(self):
		self.coordinator.kill()
		return 'kill of the coordinator'

	def kill_worker(self):
		node = random.choice(self.nodes)
		for pid, in node.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'ruststream worker' LIMIT 1"):
			kill(pid)
			until(lambda: state_of(pid) == 'X', 'the exit of the worker')
			return 'kill of a worker'
		return None

	def choose_shard(self):
		"""Return a shard's id, the middle of its range, its node, and another node."""
		(shard, middle, port), = self.sql("""SELECT shardid, (shardminvalue::bigint + shardmaxvalue::bigint) / 2, nodeport
			FROM pg_dist_shard JOIN pg_dist_shard_placement USING (shardid) WHERE logicalrelid = 'app.task'::regclass ORDER BY random() LIMIT 1""")
		return shard, middle, self.servers[port - 1], random.choice([node for node in self.nodes if node.port != port])

	def move(self, mode, choice=None):
		shard, _, source, target = choice or self.choose_shard()
		self.sql(f"SELECT citus_move_shard_placement({shard}, {source.address}, {target.address}, '{mode}')")
		return f'move, {mode}'

	def kill_during_move(self, mode):
		_, _, source, target = choice = self.choose_shard()
		name, victim = random.choice([('the coordinator', self.coordinator), ('the old node', source), ('the new node', target)])
		with concurrent.futures.ThreadPoolExecutor() as pool:
			move = pool.submit(self.move, mode, choice)
			if concurrent.futures.wait([move], random.uniform(0, 0.4 if mode == 'block_writes' else 1.5)).done:
				return move.result()
			victim.kill()
			# Citus would keep waiting for the replication, so end the move as an operator would.
			self.coordinator.wait()
			self.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query LIKE 'SELECT citus_move_shard_placement%'")
		return f'kill of {name} during a move'

	def split(self):
		"""Block writes, because Citus 13 never finishes a split with force_logical if a row is updated at its beginning."""
		shard, middle, source, target = self.choose_shard()
		self.sql(f"""SELECT citus_split_shard_by_split_points({shard}, '{{{middle}}}',
			ARRAY(SELECT nodeid FROM pg_dist_node WHERE nodeport IN ({source.port}, {target.port})), 'block_writes')""")
		return 'split'

	def rebalance(self, mode):
		if not self.sql("SELECT * FROM get_rebalance_table_shards_plan(rebalance_strategy => 'by_shard_count')"):
			return None
		self.sql(f"SELECT rebalance_table_shards(rebalance_strategy => 'by_shard_count', shard_transfer_mode => '{mode}', max_shard_moves => 2)")
		return 'rebalancing'

	def add_node(self, mode):
		self.sql(f'SELECT citus_add_node({self.spare.address})')
		self.nodes.append(self.spare)
		self.rebalance(mode)
		return 'new node, and rebalancing'

	def cause_event(self, wants_node):
		mode = random.choice(['block_writes', 'force_logical'])
		events = {self.kill_node: 25, self.kill_coordinator: 12, self.kill_worker: 8, lambda: self.move(mode): 28,
			lambda: self.kill_during_move(mode): 18, self.split: 4, lambda: self.rebalance(mode): 7}
		for server in self.servers:
			server.wait()
		if random.random() < 0.1:
			for name in 'task', 'local_task':
				self.sql(f"SELECT ruststream.alter_subscription('{name}', deliveries_per_commit => {random.choice([1, 20])}, max_commit_wait => '100 ms')", role='app')
		if wants_node and self.spare not in self.nodes:
			return self.add_node(mode)
		return random.choices(list(events), events.values())[0]()

	# ------------------------------------------------------------------ the result

	def finish(self):
		"""Wait until only dead tasks are left after pruning, and no transaction is in doubt.  Give up if the queues stop shrinking."""
		def waiting():
			prepared = sum(len(server.sql('TABLE pg_prepared_xacts')) for server in self.servers)
			return prepared + sum(self.sql(f"SELECT count(*) FROM app.{queue} WHERE outcome IS DISTINCT FROM 'dead'")[0][0]
				for queue in ('task', 'local_task'))

		for server in self.servers:
			server.wait()
		# Citus reads the nodes at different times, so one count can miss a task that a handler has published.
		while left := waiting() or waiting():
			until(lambda: waiting() < left, f'the delivery and pruning of {left} tasks')

	def compare(self, committed):
		"""Print the numbers of tasks, and return the problems."""
		published = self.sql('SELECT token, kind FROM app.published') + self.sql('SELECT token, kind FROM app.local_published')
		dead = [row for queue in ('task', 'local_task') for row in self.sql(f"SELECT token, 'dead letter' FROM app.{queue} WHERE outcome = 'dead'")]
		found = collections.Counter(dead + self.sql('SELECT token, place FROM app.effect') + self.sql("SELECT token, 'reference' FROM app.reference_effect")
			+ self.sql('SELECT token, place FROM app.local_effect')
			+ [(token.removesuffix(' child'), 'publishes') for token, _ in published if token.endswith(' child')])
		expected = collections.Counter()
		cancelled = {token for token, place in found if place == 'cancelled'}
		for token, kind in set(published):
			if token in cancelled:
				expected[token, 'cancelled'] += 1
				continue
			# Any task can use up its attempts while a server is down.
			is_dead = kind.endswith(('rejected', 'hopeless')) or (token, 'dead letter') in found
			expected.update((token, word) for word in (['dead letter'] if is_dead else kind.split()) if word not in ('fails', 'snoozes'))
		wrong = {
			'lost': list(expected - found),
			'repeated': [row for row in found - expected if row in expected],
			'unwanted': [row for row in found if row not in expected],
			# ruststream never changes the table published.
			'records lost by Citus': list(committed - {token for token, _ in published})}
		print(f'{len(published)} tasks, {len(dead)} dead letters, {len(cancelled)} cancelled, {found.total() - len(dead) - len(cancelled)} writes of handlers: '
			+ ', '.join(f'{len(rows)} {name}' for name, rows in wrong.items()))
		return [f'{name}: {rows[:10]}' for name, rows in wrong.items() if rows]


def torture(cluster, wanted):
	"""Cause the events, print the report, and return the problems."""
	publishers = [Publisher(server) for server in cluster.servers[:2]]
	events, errors, problems = collections.Counter(), collections.Counter(), []
	began = time.monotonic()
	for publisher in publishers:
		publisher.start()
	with contextlib.suppress(KeyboardInterrupt):
		while events.total() < wanted and errors.total() < wanted:
			time.sleep(random.uniform(0.2, 0.8))
			try:
				events.update(filter(None, [cluster.cause_event(events.total() >= wanted // 3)]))
			except psycopg.Error as error:
				errors[str(error).splitlines()[0]] += 1
	for publisher in publishers:
		publisher.is_done.set()
		publisher.join()
	if errors.total() >= wanted:
		problems.append('too many events have failed')
	try:
		cluster.finish()
	except TimeoutError as error:
		problems.append(str(error))

	print('| event | number |\n| --- | ---: |')
	for name, number in [*sorted(events.items()), (f'all, in {time.monotonic() - began:.0f} s', events.total())]:
		print(f'| {name} | {number} |')
	for message, number in errors.items():
		print(f'Not counted, because Citus raised an error ({number}): {message}')
	problems += cluster.compare(set().union(*(publisher.committed for publisher in publishers)))
	return problems + [line for server in cluster.servers for line in find_defects(read_file(server.log), set())]


def main():
	parser = argparse.ArgumentParser()
	parser.add_argument('--bindir', required=True)
	parser.add_argument('--settings', required=True)
	parser.add_argument('events', type=int)
	options = parser.parse_args()
	# A node would use this name when it subscribes to a moving shard.  Citus hides shards from such a session, so the
	# subscription would have no tables, and the move would lose all writes that happen during it.
	os.environ.pop('PGAPPNAME', None)
	place = tempfile.mkdtemp()
	with contextlib.ExitStack() as cleanup:
		servers = []
		for port in 1, 2, 3, 4:
			servers.append(Server(options, place, port))
			cleanup.callback(servers[-1].service.end, signal.SIGQUIT)
		cluster = Cluster(options, servers)
		print(cluster.sql('SELECT citus_version()')[0][0].split(' on ')[0] + ', PostgreSQL ' + cluster.sql('SHOW server_version')[0][0], flush=True)
		problems = torture(cluster, options.events)
	for problem in problems:
		print(f'FAILED: {problem}')
	return bool(problems)


if __name__ == '__main__':
	sys.exit(main())
