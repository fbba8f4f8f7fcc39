"""Workers that are programs outside the server: ours in Python, Node and Go, and those of other queues.

All of them get the same kills and have the same handler, which runs for two tasks in parallel.  It prints
"ID HANDLER", sleeps for 20 ms, calls leave_effect, and prints "ID SETTLE".  node.py describes a variant.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import time

from process import STEPS, Service, Trace, children_of, family_of, frozen, kill
from server import FAIL_OVER, POSTMASTER, Postgres
from subject import CANCELLED, WORKER, examine, read_file

HERE = f'{sys.path[0]}/programs'
# The workers need a newer Python than Debian's, whose drivers this program uses.
PYTHON = os.environ.get('RUSTSTREAM_PYTHON')
SESSION = "a worker's session in the server"
LEFT_LOCKED = 'a task was still locked after all others had ended'


def python_worker(module):
	return [PYTHON, '-m', 'pg_ruststream', 'work', module, '--concurrency', '2', '--quiet']


class Program(Postgres):
	"""Each subclass has these attributes:

	command: starts the worker
	add: a statement that adds a task for each row of "new", and returns their ids
	unfinished: a query of the unfinished tasks, with the columns id and is_locked (true if the task has a lock that outlasts its worker)
	"""

	kinds = {WORKER: 85, SESSION: 10, POSTMASTER: 4, FAIL_OVER: 1}
	# River records its completed jobs every 250 ms, so shorter pauses would exaggerate its repetitions.
	pause = 3
	worker = None

	def __init__(self, options, place, _disk):
		super().__init__(options, place, None)

	def set_up(self):
		super().set_up()
		self.environment = {'DATABASE_URL': f'postgres://app@/postgres?host={self.worker_host()}&application_name=worker',
			'PYTHONPATH': f'{HERE}:{HERE}/build/python:{HERE}/../../../src/python'}
		self.install()
		self.worker = Service(self.command, f'{self.place}/worker', **self.environment)
		self.cleanup.callback(self.worker.end)
		self.tasks = Trace(self.worker.log, r'(\d+) ')
		self.repeat(self.publish, 0.5)

	def worker_host(self):
		"""Return the directory of the socket to which the worker connects."""
		return self.host

	def install(self):
		"""Let the program create its tables.  It prints its version."""
		version = subprocess.check_output([*self.command, 'install'], env=os.environ | self.environment, text=True).split()[-1]
		self.name = self.name.format(version)

	def publish(self):
		self.attempt(f"""WITH new AS (SELECT FROM generate_series(1, 100) WHERE (SELECT count(*) < 100 FROM ({self.unfinished}) AS t WHERE NOT is_locked)),
			task (id) AS ({self.add}) INSERT INTO published SELECT 'tasks', id FROM task""")

	def look(self):
		super().look()
		if self.worker:
			self.tasks.read()
			if self.worker.keep_running() is not None:
				self.tasks.clear()

	def aim(self, kind):
		"""Kill during any step, because aiming at the settlement would exaggerate the repetitions of other queues."""
		return self.until(lambda: self.strike(kind, STEPS), f'a delivery during which to kill {kind}')

	def children(self):
		"""Return the ids of the other processes in which the worker runs handlers."""
		return []

	def strike(self, kind, _steps):
		if not self.tasks.steps:
			return None
		with frozen(self.worker.pid) as is_alive, contextlib.ExitStack() as stack:
			for child in self.children():
				stack.enter_context(frozen(child))
			self.look()
			# Only the database knows whether a settlement has ended.
			(unfinished, sessions), = self.sql(f"""SELECT ARRAY(SELECT id FROM ({self.unfinished}) AS t),
				ARRAY(SELECT pid FROM pg_stat_activity WHERE application_name = 'worker')""")
			steps = [self.tasks.steps[task] for task in unfinished if task in self.tasks.steps]
			self.tasks.clear()
			if not (is_alive and steps and sessions):
				return None
			killed_at = time.monotonic()
			old = self.hit(kind, sessions)
		self.wait_for_exit(old)
		self.tasks.clear()
		# Wait for a handler's write, because a worker may call handlers before it notices that the server is gone.
		self.until(self.has_written, f'a delivery after a kill of {kind}', 0.005)
		self.times[kind].append(time.monotonic() - killed_at)
		return random.choice(steps)

	def hit(self, kind, sessions):
		"""Kill a process of this kind.  Return the ids of the processes that must exit as a result."""
		old = family_of(self.worker.pid) if kind == WORKER else self.processes()
		if kind == WORKER:
			self.worker.end()
			self.worker.start()
		elif kind == FAIL_OVER:
			self.fail_over()
		else:
			kill(self.server.pid if kind == POSTMASTER else random.choice(sessions))
		return old

	def has_written(self):
		return 'settlement' in self.tasks.steps.values()

	def count(self, condition):
		return self.sql(f'SELECT count(*) FROM ({self.unfinished}) AS t WHERE {condition}')[0][0]

	def finish(self):
		self.until(lambda: not self.count('NOT is_locked'), 'the last tasks', 0.3)
		self.worker.end(signal.SIGTERM)
		if not self.is_ours:
			# Other queues release the tasks of killed workers after minutes or hours.  This argument shortens the wait.
			self.worker.command = [*self.command, 'release']
		self.events[LEFT_LOCKED] = self.attempt(f'SELECT FROM ({self.unfinished}) AS t').rowcount
		self.until_none_left(lambda: self.count('true'), 'the tasks that were locked')
		return [examine('tasks', self.published('tasks'), self.effects('tasks'), cancelled=self.cancelled('tasks'))]


class Example(Program):
	server_settings = "shared_preload_libraries = 'ruststream'\n"
	add = "INSERT INTO tasks (payload) SELECT '{}' FROM new RETURNING id"
	unfinished = 'SELECT id, (locked_until > now()) IS TRUE AS is_locked FROM tasks WHERE processed_at IS NULL'
	awaited = [CANCELLED]

	def set_up(self):
		super().set_up()
		self.repeat(lambda: self.cancel('tasks'), 0.5)

	def finish(self):
		results = super().finish()
		self.wait_for_pruning('tasks')
		return results

	def install_edition(self):
		self.sql('CREATE EXTENSION ruststream', role='postgres')

	def install(self):
		self.install_edition()
		self.sql("SELECT ruststream.create_queue('tasks', form => 'lease', retention => '1 s')",
			"SELECT ruststream.subscribe('tasks', 'tasks', handler => NULL, max_attempts => 1000)")


class Python(Example):
	name = 'The worker in Python'
	command = python_worker('ours')

	def children(self):
		return [child for zygote in children_of(self.worker.pid) for child in children_of(zygote)]


class Go(Example):
	name = 'The worker in Go'
	command = [f'{HERE}/build/go/worker']


class Peer(Program):
	is_ours = False


class Pgmq(Peer):
	name = 'pgmq {}'
	command = [PYTHON, f'{HERE}/with_pgmq.py']
	add = "SELECT pgmq.send('tasks', '{}') FROM new"
	unfinished = 'SELECT msg_id AS id, vt > now() AS is_locked FROM pgmq.q_tasks'

	def install(self):
		self.sql(read_file(f'{HERE}/build/python/pgmq/sql/pgmq.sql'), "SELECT pgmq.create('tasks')")
		self.name = self.name.format(read_file(f'{HERE}/build/python/pgmq/sql/VERSION').strip())


class GraphileWorker(Peer):
	name = 'graphile-worker {}'
	command = ['node', f'{HERE}/build/node/graphile.cjs']
	add = "SELECT (graphile_worker.add_job('task')).id FROM new"
	unfinished = 'SELECT id, locked_at IS NOT NULL AS is_locked FROM graphile_worker.jobs'


class Procrastinate(Peer):
	name = 'Procrastinate {}'
	# Procrastinate advises against an application in the main module.
	command = [PYTHON, '-c', 'import with_procrastinate']
	add = "INSERT INTO procrastinate_jobs (queue_name, task_name) SELECT 'default', 'task' FROM new RETURNING id"
	unfinished = "SELECT id, status = 'doing' AS is_locked FROM procrastinate_jobs WHERE task_name = 'task' AND status IN ('todo', 'doing')"


class River(Peer):
	name = 'River {}'
	command = [f'{HERE}/build/river']
	add = "INSERT INTO river_job (kind, args, max_attempts) SELECT 'task', '{}', 25 FROM new RETURNING id"
	unfinished = "SELECT id, state = 'running' AS is_locked FROM river_job WHERE finalized_at IS NULL"


class RiverTx(River):
	name = 'River {} with `JobCompleteTx`'
	command = [*River.command, '-transactional']


PROGRAMS = {'python': Python, 'go': Go,
	'pgmq': Pgmq, 'graphile-worker': GraphileWorker, 'procrastinate': Procrastinate, 'river': River, 'river-tx': RiverTx}
