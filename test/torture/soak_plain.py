"""The databases of soak.py that have the plain SQL edition.

Their "guilty" tasks hang or crash, and must be dead at the end.  Deployments replace their workers.  Despite both, each
"innocent" task must commit once, in time, and without losing an attempt.
"""

import os
import random
import signal
import subprocess
from collections import namedtuple
from pathlib import Path

from soak_common import STARVATION, Result, Worker, ask, connect, python_command, python_environment, remaining

FORMS = ['row_lock', 'lease', 'advisory_lock']
MAX_ATTEMPTS = 2  # as in soak_warehouse.sql
IS_GUILTY = "kind IN ('hanging', 'crashing')"
INNOCENT_TASKS = f'published LEFT JOIN handled USING (id) WHERE NOT {IS_GUILTY}'

Attempts = namedtuple('Attempts', 'database deployments lost_attempts hanging crashing not_dead')


def allowed_starts(kind, queue, deployments, short_starts):
	"""Return the range of starts for a guilty task of the warehouse.

	The task has lived through that many deployments, and short_starts of its starts were interrupted before its timeout.
	"""
	if kind == 'hanging':
		# Each deployment may hand the task back.  Once per attempt, a slow claim may have used up some of the task's time.
		free_starts = min(short_starts, deployments + MAX_ATTEMPTS)
	else:
		free_starts = 1 if queue == 'row_lock' else 0  # the first lost session may go unrecorded
	return range(MAX_ATTEMPTS, MAX_ATTEMPTS + free_starts + 1)


class PlainDatabase:
	"""A database with one worker, and a snapshot that stays open.  A subclass supplies the worker and the tasks.

	Its growth is not judged, because the snapshot keeps all its dead rows, and its workers live only for minutes.  The
	snapshot has no transaction id, so vacuum still removes dead rows in the other databases.  But on PostgreSQL 15, their
	indexes reuse no deleted page meanwhile.
	"""

	def __init__(self, cleanup):
		self.cleanup = cleanup
		self.release = 0
		ask('postgres', None, f'CREATE DATABASE {self.name} OWNER migration')
		self.ask('CREATE TABLE published (id bigint, kind text, published_at timestamptz DEFAULT clock_timestamp())',
			'CREATE TABLE handled (id bigint, attempt bigint, handled_at timestamptz DEFAULT clock_timestamp())',
			'CREATE TABLE deployment (period tstzrange)')
		self.install()
		self.worker = self.start_worker()
		self.snapshot = cleanup.enter_context(connect(self.name))
		self.snapshot.execute('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM published')

	def ask(self, *statements):
		return ask(self.name, 'migration', *statements)

	def count(self, rows):
		return self.ask(f'SELECT count(*) FROM {rows}')

	def start_worker(self):
		worker = Worker([*self.work_command(), '--grace', '1'], f'{self.name}-worker.log', **self.environment())
		self.cleanup.callback(worker.end)
		return worker

	def deploy(self, session):
		"""Replace the worker while it runs a task that it will have to hand back."""
		task_id = self.add_long_task(session)
		running = f"pg_stat_activity WHERE datname = current_database() AND application_name = 'outlast {self.release}'"
		if remaining(lambda: self.count(running) == 0, STARVATION):
			raise RuntimeError(f"the {self.name}'s worker of release {self.release} did not start its long task")
		self.release += 1
		self.apply()
		# The task has been held on purpose, so its wait begins only now.
		began = session.execute('UPDATE published SET published_at = DEFAULT WHERE id = %s RETURNING published_at', [task_id]).fetchone()[0]
		old = self.worker.process
		old.send_signal(signal.SIGTERM)
		self.worker = self.start_worker()
		if status := old.wait(STARVATION):
			raise RuntimeError(f"the {self.name}'s worker exited with status {status} after SIGTERM")
		session.execute('INSERT INTO deployment VALUES (tstzrange(%s, now()))', [began])

	def finish(self):
		"""Let the worker finish, and return the Result of the innocent tasks.  A guilty task's row is wrong."""
		remaining(lambda: self.count(f'{self.task_table} WHERE outcome IS NULL'), 120)
		# This fails if the snapshot's session has ended early.
		self.snapshot.execute('COMMIT')
		wait = "date_part('epoch', handled_at - published_at)"
		return Result(self.name,
			tasks=self.count(f'published WHERE NOT {IS_GUILTY}'),
			lost=self.count(f'{INNOCENT_TASKS} AND handled_at IS NULL'),
			repeated=self.ask('SELECT count(*) - count(DISTINCT id) FROM handled'),
			starved=self.count(f'{INNOCENT_TASKS} AND {wait} > {STARVATION}'),
			wrong=self.count(f'published JOIN handled USING (id) WHERE {IS_GUILTY}'),
			longest_wait=self.ask(f'SELECT max({wait}) FROM {INNOCENT_TASKS}'))

	def count_attempts(self):
		"""Return the Attempts, after finish().  A task of the kind "failing" is innocent, but needs two attempts."""
		return Attempts(self.name,
			deployments=self.release,
			lost_attempts=self.ask(f"SELECT sum(abs(attempt - CASE kind WHEN 'failing' THEN 2 ELSE 1 END)) FROM {INNOCENT_TASKS}"),
			hanging=self.count("published WHERE kind = 'hanging'"),
			crashing=self.count("published WHERE kind = 'crashing'"),
			not_dead=self.count(f"published LEFT JOIN {self.task_table} USING (id) WHERE {IS_GUILTY} AND outcome IS DISTINCT FROM 'dead'"))


class Depot(PlainDatabase):
	"""The Python worker runs the tasks of soak_tasks.py."""

	name = 'depot'
	task_table = 'ruststream_tasks.task'
	tasks_per_second = 5

	def install(self):
		# test_counting.py imports this file without the package pg_ruststream.
		import soak_tasks

		self.tasks = soak_tasks
		self.apply()

	def apply(self):
		subprocess.run(python_command('apply', 'soak_tasks'), env={**os.environ, **self.environment()}, check=True, timeout=STARVATION,
			start_new_session=True)

	def work_command(self):
		return python_command('work', 'soak_tasks', '--quiet')

	def environment(self):
		return {**python_environment(self.name), 'RELEASE': str(self.release)}

	def enqueue(self, session, kind, task, *arguments):
		"""Enqueue and record a task, and return its id."""
		with session.transaction():
			task_id = task.enqueue(session, *arguments)
			session.execute('INSERT INTO published VALUES (%s, %s)', [task_id, kind])
		return task_id

	def add_innocent_task(self, session):
		self.enqueue(session, 'innocent', random.choice([self.tasks.innocent, self.tasks.innocent_async]))

	def add_long_task(self, session):
		return self.enqueue(session, 'innocent', self.tasks.outlast, self.release)

	def add_guilty_tasks(self, session):
		self.enqueue(session, 'hanging', self.tasks.hang)
		self.enqueue(session, 'crashing', self.tasks.crash)
		self.enqueue(session, 'crashing', self.tasks.crash_async)


class Warehouse(PlainDatabase):
	"""The command line runs the SQL handlers and the scheduled command of soak_warehouse.sql."""

	name = 'warehouse'
	url = f'postgres:///{name}?user=migration'
	task_table = 'task'
	tasks_per_second = 2

	def install(self):
		subprocess.run([os.environ['RUSTSTREAM'], 'install', self.url], stdout=subprocess.DEVNULL, check=True)
		self.ask(Path(__file__).with_name('soak_warehouse.sql').read_text())

	def apply(self):
		self.ask(*(f"SELECT ruststream.alter_subscription('{form}', retry_delay => '{1 + self.release % 2} s')" for form in FORMS))

	def work_command(self):
		return [os.environ['RUSTSTREAM'], 'work', self.url]

	def environment(self):
		return {'PGOPTIONS': f'-c soak.release={self.release}'}

	def enqueue(self, session, kind, queue):
		"""Publish and record a task, and return its id."""
		return session.execute('SELECT add_task(%s, %s, %s)', [kind, queue, self.release]).fetchone()[0]

	def add_innocent_task(self, session):
		self.enqueue(session, 'failing' if random.random() < 0.1 else 'innocent', random.choice(FORMS))

	def add_long_task(self, session):
		return self.enqueue(session, 'long', FORMS[self.release % len(FORMS)])

	def add_guilty_tasks(self, session):
		for form in FORMS:
			self.enqueue(session, 'hanging', f'timed_{form}')
			self.enqueue(session, 'crashing', form)

	def report(self):
		"""Print the starts of the guilty tasks and the runs of the schedule, after finish().  Return true if they are right."""
		tasks = self.ask('SELECT json_agg(guilty_task) FROM guilty_task')
		wrong = [task for task in tasks
			if task['starts'] not in allowed_starts(task['kind'], task['queue'], task['deployments'], task['short_starts'])]
		starts = sum(task['starts'] for task in tasks)
		print(f"\nThe warehouse's guilty tasks started {starts} times, and {len(wrong)} of these tasks had a wrong number of starts.")
		for task in wrong:
			print(f'- {task}')

		repeated = self.ask('SELECT count(*) - count(DISTINCT run_at) FROM tick')
		failed = self.count("ruststream.failure WHERE subscription = 'tick'")
		starved = self.count(f"tick_gap WHERE gap > '{STARVATION} s'")
		print(f'\nIts scheduled command ran {self.count("tick")} times: {repeated} repeated, {failed} failed, {starved} starved.')
		return not (wrong or repeated or failed or starved)
