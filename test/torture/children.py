"""Kill the child processes in which the Python worker runs its tasks.

A child can die after it has sent COMMIT, so the worker cannot know whether the task has ended.  To hit that moment,
the handler makes each commit wait for an advisory lock.
"""

import random
import re

import psycopg
from process import frozen, kill
from programs import Python, python_worker
from subject import read_file

IN_HANDLER = 'a child, in its handler'
IN_COMMIT = 'a child, while the server executes its COMMIT'
AFTER_COMMIT = 'a child, before it reads the answer to its COMMIT'
OUTCOMES = {'committed': "a killed child's COMMIT succeeded", 'aborted': "a killed child's COMMIT was rolled back"}
RECORDED = 'a crash was recorded as a failure'
LOGGED = 'a failure was logged'

FAILURE_LINE = re.compile(r'task (\d+) .*failed in attempt (\d+)')


class Children(Python):
	name = "The Python worker's children"
	command = python_worker('ours_children')
	kinds = {IN_HANDLER: 2, IN_COMMIT: 2, AFTER_COMMIT: 1}
	pause = 0.3

	def install(self):
		super().install()
		self.sql('CREATE TABLE completed (id bigint, attempt bigint)')
		self.failures = set()
		self.gate = self.cleanup.enter_context(psycopg.connect(host=self.host, user='app', dbname='postgres', autocommit=True))

	def look(self):
		if self.worker and not self.is_over.is_set() and self.worker.process.poll() is not None:
			self.problems.append('The worker has ended, although only its children were killed.')
			self.is_over.set()
		super().look()

	def strike(self, kind, _steps):
		step = self.kill_in_handler() if kind == IN_HANDLER else self.kill_in_commit(kind)
		if step:
			self.collect_failures()
		return step

	def kill_in_handler(self):
		"""Kill a child that is in its handler.  The trace of this program has process ids instead of task ids."""
		for child in self.children():
			with frozen(child) as is_alive:
				self.look()
				if is_alive and self.tasks.steps.get(child) == 'handler':
					kill(child)
					return 'handler'
		return None

	def kill_in_commit(self, kind):
		"""Hold up the commits, and kill a child whose COMMIT the server is executing."""
		self.ask('SELECT pg_advisory_lock(0)')
		child, transaction = self.until(lambda: self.ask("""SELECT application_name::int, backend_xid::text FROM pg_stat_activity
			WHERE query ~ 'COMMIT' AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"""), 'a commit')
		with frozen(child) as is_alive:
			if kind == IN_COMMIT:
				kill(child)
				# The commit races with the worker's settlement, or ends after it has begun, or the server notices the lost client.
				self.watch(random.choice([0, 0.005, 0.2, 1.5]))
			self.ask('SELECT pg_advisory_unlock(0)')
			outcome = self.until(lambda: OUTCOMES.get(self.ask(f"SELECT pg_xact_status('{transaction}')")[0]), 'the end of a commit')
			if kind == AFTER_COMMIT:
				kill(child)
		if not is_alive:
			return None
		self.events[outcome] += 1
		return 'commit'

	def ask(self, query):
		"""Return the first row of a query in the session that holds up the commits."""
		return self.gate.execute(query).fetchone()

	def collect_failures(self):
		"""Copy the failures, because the server keeps only the newest ones."""
		self.failures.update(self.sql('SELECT id::bigint, attempt, message FROM ruststream.failure WHERE id IS NOT NULL'))

	def finish(self):
		results = super().finish()
		self.collect_failures()
		crashes = [(task, attempt) for task, attempt, message in self.failures if message.startswith('ProcessLost: ')]
		logged = [(int(task), int(attempt)) for task, attempt in FAILURE_LINE.findall(read_file(self.worker.log))]
		self.events.update({RECORDED: len(crashes), LOGGED: len(logged)})
		completed = dict(self.sql('SELECT id, attempt FROM completed'))
		for place, failures in ('ruststream.failure', self.failures), ("the worker's log", logged):
			self.problems += [f'Attempt {completed[task]} of task {task} has committed, but {place} has a failure.'
				for task, attempt, *_ in failures if task in completed and (attempt is None or attempt >= completed[task])]
		if len(crashes) > self.kills.total():
			self.problems.append(f'{self.kills.total()} kills were recorded as {len(crashes)} crashes.')
		return results


class PlainChildren(Children):
	name = "The Python worker's children with the plain SQL edition"
	server_settings = ''

	def install_edition(self):
		self.sql(read_file(self.options.plain))
