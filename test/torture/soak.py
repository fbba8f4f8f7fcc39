#!/usr/bin/env python3
"""Run a small application for a long time, while it is deployed, rotated and dumped.

The first sixth of the time has ordinary materialized views, and the rest has derived ones.  Each queue keeps its history,
and has a backlog that never empties.  The exit status is 1 if a statement fails, a task is lost, repeated or starved, the
history or a view is wrong at the end, or a resource keeps growing.

Two more databases have the plain SQL edition: the depot with Python tasks, and the warehouse with SQL handlers.
soak_plain.py describes them.

The environment names a fresh server and its superuser, as for psql.  "script/torture soak" starts one.  The Python
workers need the package pg_ruststream, and RUSTSTREAM names the command line.  Workers log to the current directory.
"""

import argparse
import contextlib
import itertools
import math
import random
import re
import subprocess
import sys
import threading
import time
from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from process import family_of
from soak_common import STARVATION, Result, Worker, ask, connect, python_command, python_environment, remaining
from soak_plain import Depot, Warehouse

CLIENTS = 2  # per database
REQUESTS_PER_SECOND = 10  # per client
QUEUES = ['row_lock', 'lease', 'advisory_lock', 'python']
BACKLOG = 25  # tasks per queue, which take a few seconds
INTERVALS = 24  # the rows of the report
BASELINE_INTERVALS = 4
PERIODS = 3  # the partitions that are kept
ROWS_PER_PERIOD = 10000  # with which a partition begins

# A deployment replaces {} in a query by one of these, so that the view reads other columns.
VERSIONS = ['amount', 'amount + period']

View = namedtuple('View', 'owner name query')
VIEWS = {
	'shop': [
		View('migration', 'product_page', 'SELECT p.id, name, stock, sum({}) FROM product AS p LEFT JOIN sale ON product = p.id GROUP BY 1'),
		View('migration', 'category_total', 'SELECT category, sum({}) FROM sale JOIN product AS p ON product = p.id GROUP BY 1'),
		View('migration', 'large_sale', 'SELECT product, {} AS value FROM sale WHERE amount > 48'),
		View('reports', 'last_month', "SELECT product, sum({}) FROM sale WHERE sold_at > now() - interval '30 days' GROUP BY 1"),
		# Each change of this one reads the whole table.
		View('reports', 'median', 'SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY {}) FROM sale'),
	],
	'outlet': [
		View('migration', 'last_sale', 'SELECT DISTINCT ON (product) product, {} AS value FROM sale ORDER BY product, id DESC, period'),
		View('migration', 'by_minute', "SELECT date_trunc('minute', sold_at), sum({}) FROM sale GROUP BY 1"),
		View('reports', 'paused', 'SELECT product, avg({}) FROM sale GROUP BY 1'),
		# These two are expensive as well.
		View('reports', 'ranking', 'SELECT product, rank() OVER (ORDER BY sum({}) DESC) FROM sale GROUP BY 1'),
		View('reports', 'top_sales', 'SELECT id, {} AS value FROM sale ORDER BY 2 DESC, 1 LIMIT 10'),
	],
}

# The resources that must not keep growing, each with a growth that is only noise.
NOISE = {'memory, MB': 20, "Python's memory, MB": 10, 'our tables, MB': 2, 'process starts per minute': 10}


def keeps_growing(values, noise):
	"""Return true if the peak has risen by more than noise in each of the last two quarters.  The first one is for warming up."""
	size = len(values) // 4
	_, *peaks = (max(values[i * size : (i + 1) * size]) for i in range(4))
	return all(after > before + max(noise / 2, before / 10) for before, after in itertools.pairwise(peaks))


def milliseconds(times):
	"""Return the median, the 99th percentile and the maximum."""
	times = sorted(times) or [math.nan]
	return [1000 * times[math.ceil(len(times) * share) - 1] for share in (0.5, 0.99, 1)]


class Database:
	"""One database of the application, and what its operators do to it."""

	def __init__(self, name, retention):
		self.name = name
		self.retention = retention  # of ended tasks, in seconds
		self.views = VIEWS[name]
		self.versions = {view: itertools.cycle(VERSIONS) for view in self.views}
		self.queries = {}
		self.period = 0
		self.is_derived = False
		self.operator = threading.Lock()  # even without us, pg_dump fails if a table is dropped under it
		ask('postgres', None, f'CREATE DATABASE {name} OWNER migration')
		ask(name, None, 'CREATE EXTENSION ruststream_derive CASCADE')
		ask(name, 'migration', f"SET soak.retention = '{retention} s'", Path(__file__).with_suffix('.sql').read_text())
		for _ in range(PERIODS):
			self.rotate()
		for view in self.views:
			self.deploy(view)

	def fill_backlog(self):
		ask(self.name, 'application', *[f"""CALL add_task('{queue}', '{{"backlog": true}}')""" for queue in QUEUES] * BACKLOG)

	@contextlib.contextmanager
	def python_worker(self):
		"""Run the worker, and yield its process id.  Nothing restarts it, so its tasks are lost if it exits."""
		worker = Worker(python_command('work', 'soak_worker', '--quiet'), f'{self.name}-worker.log', **python_environment(self.name))
		try:
			yield worker.pid
		finally:
			worker.end()

	def deploy(self, view):
		"""Give a view its next query, by the guide's recipe."""
		self.queries[view] = view.query.format(next(self.versions[view]))
		with connect(self.name, view.owner) as session, session.transaction():
			session.execute(f'DROP MATERIALIZED VIEW IF EXISTS {view.name}')
			session.execute(f'CREATE MATERIALIZED VIEW {view.name} AS {self.queries[view]}')
			session.execute(f'GRANT SELECT ON {view.name} TO application')
			if self.is_derived:
				session.execute('SELECT ruststream.derive(%s)', [view.name])

	def derive(self):
		with self.operator:
			for view in self.views:
				ask(self.name, view.owner, f"SELECT ruststream.derive('{view.name}')")
				if view.name == 'paused':
					ask(self.name, view.owner, "SELECT ruststream.pause('paused')")
			self.is_derived = True

	def rotate(self):
		self.period += 1
		new, old = f'sale_{self.period}', f'sale_{self.period - PERIODS}'
		ask(self.name, 'migration', f'CREATE TABLE {new} (LIKE sale INCLUDING ALL)',
			f'INSERT INTO {new} (period, product, amount) SELECT {self.period}, i % 2000, 1 + i % 50 FROM generate_series(1, {ROWS_PER_PERIOD}) AS i',
			f'ALTER TABLE sale ATTACH PARTITION {new} FOR VALUES IN ({self.period})', f'UPDATE current_period SET period = {self.period}',
			'ANALYZE sale')
		if self.period > PERIODS:
			ask(self.name, 'migration', f'ALTER TABLE sale DETACH PARTITION {old} CONCURRENTLY', f'DROP TABLE {old}')

	def dump(self):
		subprocess.run(['pg_dump', self.name], stdout=subprocess.DEVNULL, check=True)

	def size(self):
		"""Return the bytes of our tables and of the queues."""
		return int(ask(self.name, None, f"""SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relkind IN ('r', 'm')
			AND (relnamespace = 'ruststream_internal'::regnamespace OR relname IN {tuple(QUEUES)})"""))

	def differing(self, left, right):
		return ask(self.name, None, f'SELECT count(*) FROM (({left}) EXCEPT ALL ({right})) AS d')

	def smallest_backlog(self):
		"""Return the number of due tasks in the queue that has the fewest."""
		due = "SELECT count(*) FROM task WHERE queue = '{}' AND outcome IS NULL AND retry_after <= now()"
		return min(ask(self.name, None, due.format(queue)) for queue in QUEUES)

	def missing_history(self):
		"""Return the number of recently ended tasks that their queue does not show with the right outcome."""
		return self.differing(f"SELECT queue, id, outcome FROM handled WHERE handled_at > now() - interval '{self.retention} s' / 2",
			'SELECT queue, id::text, outcome FROM task')

	def finish_tasks(self):
		"""Let the workers finish.  Return the numbers of tasks, of lost, repeated and starved ones, and the longest wait."""
		published, handled = 'SELECT queue, id FROM published', 'SELECT queue, id FROM handled'
		# Keep the backlog until the present tasks have ended, or a short run would release a starving task in time.
		now = ask(self.name, None, 'SELECT now()')
		remaining(lambda: self.differing(f"{published} WHERE published_at < '{now}'", handled), STARVATION)
		ask(self.name, None, 'UPDATE backlog SET is_kept = false')
		lost = remaining(lambda: self.differing(published, handled), 120)
		waits = "(SELECT date_part('epoch', handled_at - published_at) FROM published JOIN handled USING (queue, id)) AS t (seconds)"
		return (ask(self.name, None, 'SELECT count(*) FROM published'), lost, self.differing(handled, published),
			ask(self.name, None, f'SELECT count(*) FROM {waits} WHERE seconds > {STARVATION}'),
			ask(self.name, None, f'SELECT max(seconds) FROM {waits}'))

	def finish_views(self):
		"""Let the views catch up, and return the number of their wrong rows."""
		for view in self.views:
			ask(self.name, view.owner, f"SELECT ruststream.resume('{view.name}')", f"CALL ruststream.wait_for('{view.name}', '5 min')")
		return sum(self.differing(f'TABLE {view.name}', query) + self.differing(query, f'TABLE {view.name}')
			for view, query in self.queries.items())

	def finish(self):
		"""Return the Result.  Rows of the queues are wrong if they are pruned too early, or never."""
		wrong = self.missing_history() + self.finish_views()
		tasks, lost, repeated, starved, longest_wait = self.finish_tasks()
		wrong += remaining(lambda: ask(self.name, None, 'SELECT count(*) FROM task'), self.retention + 120)
		return Result(self.name, tasks, lost, repeated, starved, wrong, longest_wait)


class Soak:
	def __init__(self, seconds, cleanup):
		"""Create the application.  The ExitStack "cleanup" ends its workers."""
		ask('postgres', None, *(f'CREATE ROLE {role} LOGIN' for role in ('migration', 'application', 'reports')))
		self.databases = [Database(name, retention=max(seconds // 60, 5)) for name in VIEWS]
		self.python_workers = [cleanup.enter_context(database.python_worker()) for database in self.databases]
		self.warehouse = Warehouse(cleanup)
		self.plain_databases = [Depot(cleanup), self.warehouse]
		self.interval = seconds / INTERVALS
		self.end = threading.Event()
		self.latencies = [[]]  # the seconds of each request, by interval
		self.resources = []  # the values of NOISE, by interval
		self.backlogs = []  # the smallest one of each database, after each interval
		self.processes = set()

	def serve_requests(self, database):
		with connect(database.name, 'application') as session:
			while not self.end.wait(random.expovariate(REQUESTS_PER_SECOND)):
				began = time.monotonic()
				session.execute('CALL sell(%s, %s)', [random.randrange(2000), random.choice(QUEUES)])
				session.execute(f'SELECT FROM {random.choice(database.views).name} LIMIT 10')
				self.latencies[-1].append(time.monotonic() - began)
				if random.random() < 0.1:
					session.execute('CALL cancel_next(%s)', [random.choice(QUEUES)])

	def operate(self, database):
		def deploy():
			database.deploy(random.choice(database.views))

		for chore in itertools.cycle([deploy, database.rotate, deploy, database.dump]):
			if self.end.wait(max(self.interval / 4, 2)):
				return
			with database.operator:
				chore()

	def hold_snapshots(self, database):
		"""Hold a snapshot for one interval of each five, so that each quarter has one."""
		with connect(database.name, 'reports') as session:
			while not self.end.wait(self.interval):
				session.execute('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM product')
				self.end.wait(self.interval)
				session.execute('COMMIT')
				self.end.wait(3 * self.interval)

	def repeat(self, database, action, pause):
		"""Call an action at least once, and again after each pause, which has that many seconds on average."""
		with connect(database.name, 'migration') as session:
			action(session)
			while not self.end.wait(pause * random.uniform(0.5, 1.5)):
				action(session)

	def measure_interval(self, session):
		"""Sample our processes for one interval.  A process that lives for less than a tenth of a second may be missed."""
		deadline = time.monotonic() + self.interval
		known = len(self.processes)
		peak = 0
		while time.monotonic() < deadline and not self.end.wait(0.1):
			processes = session.execute("SELECT pid, backend_start FROM pg_stat_activity WHERE backend_type ~ '^ruststream'").fetchall()
			self.processes.update(processes)
			peak = max(peak, sum(private_kilobytes(pid) for pid, _ in processes))
		starts = (len(self.processes) - known) * 60 / self.interval
		python = sum(proportional_kilobytes(pid) for worker in self.python_workers for pid in family_of(worker))
		self.backlogs += [database.smallest_backlog() for database in self.databases]
		self.resources.append([peak / 1024, python / 1024, sum(database.size() for database in self.databases) / 2**20, starts])
		self.latencies.append([])

	def run(self):
		"""Run the load.  The first error of any statement ends it, and is raised."""
		for database in self.databases:
			database.fill_backlog()
		activities = [self.serve_requests] * CLIENTS + [self.operate, self.hold_snapshots]
		repetitions = []
		for database in self.plain_databases:
			repetitions += [
				(database, database.add_innocent_task, 1 / database.tasks_per_second),
				(database, database.add_guilty_tasks, 20),
				(database, database.deploy, max(self.interval, 10)),
			]
		with ThreadPoolExecutor(len(activities) * len(self.databases) + len(repetitions)) as pool, connect('postgres') as session:
			futures = [pool.submit(activity, database) for database in self.databases for activity in activities]
			futures += [pool.submit(self.repeat, *repetition) for repetition in repetitions]
			for future in futures:
				future.add_done_callback(lambda _: self.end.set())
			try:
				for number in range(INTERVALS):
					if number == BASELINE_INTERVALS:
						for database in self.databases:
							database.derive()
					self.measure_interval(session)
			finally:
				self.end.set()
		for future in futures:
			future.result()

	def report(self):
		"""Print the report as Markdown.  Return true if there is no problem."""
		latency = ['median, ms', '99th percentile, ms', 'longest, ms']
		print_table(['minute', *latency, *NOISE], (
			[(number + 1) * self.interval / 60, *milliseconds(self.latencies[number]), *resources]
			for number, resources in enumerate(self.resources)))
		print_table(['a request', *latency], [
			['without derived views', *milliseconds(itertools.chain(*self.latencies[:BASELINE_INTERVALS]))],
			['with ten derived views', *milliseconds(itertools.chain(*self.latencies[BASELINE_INTERVALS:]))]])
		with ThreadPoolExecutor() as pool:
			results = list(pool.map(Database.finish, self.databases))
		results += [database.finish() for database in self.plain_databases]
		attempts = [database.count_attempts() for database in self.plain_databases]
		print_table(['database', 'tasks', 'lost', 'repeated', 'starved', 'wrong rows', 'longest wait, s'], results)
		print_table(['database', 'deployments', 'attempts that innocent tasks lost', 'hanging tasks', 'crashing tasks', 'of these, not dead'], attempts)
		is_warehouse_right = self.warehouse.report()
		print(f'\nThe smallest backlog had {min(self.backlogs)} due tasks.')
		is_right = all(self.backlogs) and not any(result.lost or result.repeated or result.starved or result.wrong for result in results)
		is_right = is_right and is_warehouse_right and not any(row.lost_attempts or row.not_dead for row in attempts)

		# Tables reach their steady size only after several rounds of autovacuum, which come once per minute.
		if self.interval < 30:
			print('\nGrowth is judged only in a run of at least 12 minutes.')
			return is_right
		columns = zip(*self.resources[BASELINE_INTERVALS:])
		growing = [name for (name, noise), values in zip(NOISE.items(), columns) if keeps_growing(values, noise)]
		print(f'\nKeeps growing: {"; ".join(growing) or "nothing"}.')
		return is_right and not growing


def read_kilobytes(pid, file, field):
	"""Return a size from a file in /proc, or 0 if the process has exited."""
	try:
		found = re.search(rf'{field}:\s*(\d+)', Path(f'/proc/{pid}/{file}').read_text())
	except OSError:
		return 0
	return int(found[1]) if found else 0


def private_kilobytes(pid):
	"""Return the memory of a process, without files and shared memory."""
	return read_kilobytes(pid, 'status', 'RssAnon')


def proportional_kilobytes(pid):
	"""Return the same, but divide each page among the forks that still share it.  This is too slow for frequent samples."""
	return read_kilobytes(pid, 'smaps_rollup', 'Pss_Anon')


def print_table(head, rows):
	print('\n| ' + ' | '.join(head) + ' |\n| --- |' + ' ---: |' * (len(head) - 1))
	for row in rows:
		print('| ' + ' | '.join(f'{cell:.1f}' if isinstance(cell, float) else str(cell) for cell in row) + ' |')


def main():
	parser = argparse.ArgumentParser(description=__doc__)
	parser.add_argument('seconds', type=int)
	with contextlib.ExitStack() as cleanup:
		soak = Soak(parser.parse_args().seconds, cleanup)
		soak.run()
		return 0 if soak.report() else 1


if __name__ == '__main__':
	sys.exit(main())
