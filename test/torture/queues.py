"""The two editions, with handlers that run inside the server."""

import random
import time

from process import Service, frozen, kill, state_of
from server import FAIL_OVER, POSTMASTER, Postgres
from subject import CANCELLED, SNOOZED, WORKER, Result, examine, read_file

# A queue's name, further arguments of create_queue, and settings of its subscription.
# The forms alternate, because on a slow machine only the first queues are served between two kills.
QUEUES = {
	'row lock': ('', ''),
	'lease': ("form => 'lease'", "lease => '1 s'"),
	'advisory lock': ("form => 'advisory_lock', lock_key => 'torture {id}'", ''),
	'row lock, dead letters': ('', 'max_attempts => 100'),
	'lease, dead letters': ("form => 'lease'", "lease => '1 s', max_attempts => 2"),
	'row lock, FIFO groups': ('groups => true, fifo => true', "group_name => '*', on_error => 'retry'"),
	'lease, FIFO groups': ("form => 'lease', groups => true, fifo => true", "lease => '1 s', group_name => '*', on_error => 'retry'"),
	'row lock, partition keys': ('partition_key => true', ''),
	'lease, partition keys': ("form => 'lease', partition_key => true", "lease => '1 s'"),
	'advisory lock, partition keys': ("form => 'advisory_lock', lock_key => 'torture {id}', partition_key => true", ''),
	'row lock, shared commits': ('', 'deliveries_per_commit => 20'),
	'row lock, batches': ('', 'batch_size => 10, transactional => false'),
}
# These queues delete a row when it ends.  The others prune it after a second.
WITHOUT_HISTORY = {'row lock, dead letters', 'lease, partition keys', 'advisory lock, partition keys', 'row lock, shared commits'}

ALL_WORKERS = 'all workers at once'
CLOCK = 'the clock jumped'
CANCELLED_HANDLER = 'a handler was cancelled'
TIMEOUT = 'a handler timed out'
INTERRUPTED_RUN = 'a run of derive was interrupted before its commit'

UNHANDLED_CHANGES = """SELECT (SELECT count(*) FROM ruststream_internal.change) + (SELECT count(*) FROM ruststream_internal.waiting)
	+ (SELECT count(refresh_origin_xid) FROM ruststream_internal.progress)"""


class Queues(Postgres):
	"""Each subclass installs one edition, and has these attributes:

	worker: the title of the processes that deliver
	settings: further settings of every subscription
	"""

	settings = ''
	awaited = [CANCELLED, SNOOZED]
	accidents = {
		CLOCK: None,
		'ALTER TABLE rewrote a queue': """ALTER TABLE "{queue}" ALTER payload TYPE jsonb USING payload || '{{}}'""",
		'settings changed': "SELECT ruststream.alter_subscription('{queue}', workers => {number}, poll_interval => '{number} s')",
	}

	def set_up(self):
		super().set_up()
		self.install()
		self.sql('ALTER ROLE app SET ruststream.trace = on', role='postgres')
		self.sql(read_file('queues.sql'),
			"SELECT ruststream.schedule('schedule', '1 s', 'note_time', catch_up => true, max_attempts => 100)")
		self.follow_tables()
		for name, (queue, subscription) in QUEUES.items():
			self.create(name, queue, subscription)
		# This transaction stays open for the whole run, through all crashes.
		self.sql('BEGIN', 'CREATE TABLE held ()', "PREPARE TRANSACTION 'held'")
		self.sql(*(f"SELECT publish('{name}')" for name in QUEUES), 'SELECT change_articles(), transfer()')
		self.repeat(self.publish, 0.5)
		self.repeat(lambda: self.cancel(random.choice(list(QUEUES))), 0.3)
		self.repeat(self.have_accident, 1)
		self.repeat(self.end_at_repetition, 1)

	def follow_tables(self):
		"""Call on_change and derive, if the edition has them."""

	def create(self, name, queue, subscription):
		handler = 'handle'
		retention = '0' if name in WITHOUT_HISTORY else '1 s'
		self.sql(f"""SELECT ruststream.create_queue('"{name}"', retention => '{retention}' {queue and ',' + queue})""")
		if 'fifo' in queue or 'partition_key' in queue:
			# A constant keeps the tasks of a group or key in the order of their ids, although the clock jumps.
			self.sql(f"""ALTER TABLE "{name}" ALTER retry_after SET DEFAULT 'epoch'""")
		if 'batch_size' in subscription:
			handler = 'handle_rows'
			self.sql(f"""CREATE FUNCTION handle_rows(tasks "{name}"[]) RETURNS void LANGUAGE sql AS
				$$ SELECT leave_effect('{name}', id, seconds => 0.001) FROM unnest(tasks) $$""")
		self.sql(f"""SELECT ruststream.subscribe('{name}', '"{name}"', '{handler}', workers => 2, retry_delay => '10 ms',
			max_retry_delay => '100 ms' {self.settings} {subscription and ',' + subscription})""")

	def publish(self):
		self.attempt(*(f"SELECT publish('{name}')" for name in random.sample(list(QUEUES), 2)), 'SELECT change_articles(), transfer()')

	def end_at_repetition(self):
		"""End the kills if a task was repeated, so that the cause is near the end of the log."""
		if (cursor := self.attempt('SELECT FROM effect WHERE times > 1 LIMIT 1')) and cursor.rowcount:
			self.is_over.set()

	def have_accident(self):
		what = random.choice([what for what in self.accidents if not self.events[what]] or list(self.accidents))
		if what == CLOCK:
			self.set_clock(random.uniform(-5, 5))
			self.events[what] += 1
		elif cursor := self.attempt(self.accidents[what].format(queue=random.choice(list(QUEUES)), number=random.randint(1, 3))):
			self.events[what] += cursor.rowcount != 0

	def read_log(self, text):
		super().read_log(text)
		self.events[SNOOZED] += text.count('SETTLE snooze')

	# ----------------------------------------------------------------------- kills

	def victims(self, kind, worker):
		if kind == WORKER:
			return [worker]
		if kind == ALL_WORKERS:
			return self.processes(self.worker)
		if kind in (POSTMASTER, FAIL_OVER):
			return [self.server.pid]
		return self.processes('ruststream ' + kind.removeprefix('the '))[:1]

	def strike(self, kind, steps):
		# The trace has no word for the end of a commit, but a worker that sleeps has finished it.
		workers = [pid for pid, step in self.trace.steps.items() if step in steps and (step != 'commit' or state_of(pid) == 'R')]
		if not workers:
			return None
		worker = random.choice(workers)
		if worker not in self.processes():
			del self.trace.steps[worker]
			return None
		with frozen(worker) as is_alive:
			self.look()
			step = self.trace.steps.get(worker)
			victims = self.victims(kind, worker)
			if not (is_alive and step in steps and victims):
				return None
			old = set(self.processes())
			self.trace.clear()
			killed_at = time.monotonic()
			if kind == FAIL_OVER:
				self.fail_over()
			else:
				for pid in victims:
					kill(pid)
		self.until(lambda: self.trace.callers - old, f'a delivery after a kill of {kind}', 0.005)
		self.times[kind].append(time.monotonic() - killed_at)
		return step

	# --------------------------------------------------------------------- results

	def quarantined(self, name):
		return self.ids(f"""SELECT unnest(quarantined) FROM ruststream_internal.subscription WHERE queue = 'app."{name}"'::regclass""", 'postgres')

	def wait_for_end(self, name):
		"""Wait until a queue has only tasks that are quarantined.  Return their ids."""

		def waiting():
			return self.ids(f'SELECT id FROM "{name}" WHERE processed_at IS NULL') - self.quarantined(name)

		with self.reported():
			self.until_none_left(lambda: len(waiting()), f'the last tasks of "{name}"')
		for row in sorted(waiting())[:1]:
			self.problems.append(self.sql(f"""SELECT explanation FROM ruststream.why('"{name}"', '{row}')""")[0][0])
		return self.quarantined(name)

	def finish(self):
		# No lease and no delay ends later than this.
		self.set_clock(6)
		# The queues must become empty without help.  Only then does the test resume the tasks that were quarantined.
		quarantined = {name: self.wait_for_end(name) for name in QUEUES}
		self.sql('SELECT ruststream.resume(subscription) FROM ruststream.status')
		for name in filter(quarantined.get, quarantined):
			self.wait_for_end(name)
		for name in QUEUES:
			self.wait_for_pruning(f'"{name}"')
		results = [examine(name, self.published(name), self.effects(name), quarantined[name], self.dead_letters(name), self.cancelled(name))
			for name in QUEUES]
		results += [self.result_of_schedule(), *self.results_of_changes()]
		# This fails if the prepared transaction has not survived the whole run.
		self.sql("ROLLBACK PREPARED 'held'")
		return results

	def dead_letters(self, name):
		return self.ids(f"""SELECT id FROM "{name}" WHERE outcome = 'dead' """)

	def result_of_schedule(self):
		"""Treat each second as a task."""
		now = int(time.time())
		behind = f"SELECT greatest({now} - coalesce(max(id), 0), 0) FROM effect WHERE queue = 'schedule'"
		self.until_none_left(lambda: self.sql(behind)[0][0], 'the schedule to catch up')
		effects = self.effects('schedule')
		return examine('schedule', set(range(min(effects)[0], max(effects)[0] + 1)), effects)

	def results_of_changes(self):
		"""Return the results of the subscriptions of follow_tables."""
		return []


class Extension(Queues):
	name = 'The extension'
	kinds = {WORKER: 600, ALL_WORKERS: 200, 'the heartbeat': 50, 'the supervisor': 50, 'the launcher': 50, POSTMASTER: 45, FAIL_OVER: 5}
	worker = 'ruststream worker'
	server_settings = """
shared_preload_libraries = 'ruststream, ruststream_derive'
ruststream.max_workers = 5
ruststream.crash_restart_delay = 0
"""
	settings = ", timeout => '200 ms'"
	# The derived tables, their keys and further arguments of derive, by their titles in the report.
	derived = {
		'derive, a join': ('byline', 'id', 'consistent => true'),
		'derive, a consistent rollup of that join': ('category_authors', 'category_id', 'consistent => true'),
		'derive, a materialized view': ('author_category', 'id', ''),
		'derive, a consistent ledger with deltas': ('balance', 'account_id', 'deltas => true, consistent => true'),
	}
	# Those of them that are materialized views.
	in_place = ('author_category',)
	accidents = {
		**Queues.accidents,
		'a worker was terminated': """SELECT FROM (SELECT pid FROM ruststream.stat_worker ORDER BY random() LIMIT 1) AS w
			WHERE pg_terminate_backend(pid)""",
	}
	awaited = [*Queues.awaited, CANCELLED_HANDLER]

	def set_up(self):
		super().set_up()
		self.repeat(self.cancel_handler, 0.3)

	def cancel_handler(self):
		"""Cancel a running task, or the run of the schedule."""
		if cursor := self.attempt("""INSERT INTO cancelled SELECT subscription, substring(id, '^[0-9]+$')::bigint
			FROM (SELECT * FROM ruststream.running_delivery WHERE queue IS NOT NULL ORDER BY random() LIMIT 1) AS d
			WHERE ruststream.cancel(queue::regclass, id)"""):
			self.events[CANCELLED_HANDLER] += cursor.rowcount

	def install(self):
		self.sql('CREATE EXTENSION ruststream', role='postgres')

	def follow_tables(self):
		self.sql('CREATE EXTENSION ruststream_derive', role='postgres')
		self.sql("SELECT ruststream.on_change('article', 'count_articles', key => '{category_id}')")
		for target, key, arguments in self.derived.values():
			view = 'NULL' if target in self.in_place else f"'{target}_view'"
			self.sql(f"SELECT ruststream.derive('{target}', {view}, key => '{{{key}}}' {arguments and ',' + arguments})")

	def results_of_changes(self):
		"""Treat each key as a task, which is lost if its row differs from that of the view."""
		with self.reported():
			self.until_none_left(lambda: self.sql(UNHANDLED_CHANGES, role='postgres')[0][0], 'the last changes')
		for name, (table, key, *_) in {'on_change': ('category_size', 'category_id'), **self.derived}.items():
			[(keys, wrong)] = self.sql(f"""SELECT count(*), count(*) FILTER (WHERE t::text IS DISTINCT FROM v::text)
				FROM {table} AS t FULL JOIN {table}_view AS v USING ({key})""")
			yield Result(name, keys, wrong, None, None, 0, 0)
		self.problems += [f'A reader of the ledger saw the sum {total}.' for total, in self.sql('SELECT total FROM imbalance LIMIT 1')]

	def read_log(self, text):
		super().read_log(text)
		# Such a partial aggregate is filled again, which would hide the defect.
		if 'a partial aggregate has an impossible' in text:
			self.problems.append('A partial aggregate of the ledger had an impossible count or sum.')
		self.events[INTERRUPTED_RUN] += text.count('a run lingers') - text.count('a run goes on')
		self.events[TIMEOUT] += text.count('cancelled after its timeout')


class Plain(Queues):
	name = 'The plain SQL edition'
	kinds = {WORKER: 70, ALL_WORKERS: 20, POSTMASTER: 9, FAIL_OVER: 1}
	worker = 'app postgres [local] CALL'
	# This edition's trace consists of notices.
	server_settings = """
log_min_messages = notice
client_min_messages = error
"""
	# A new session serves the subscriptions in name order, each for 100 ms, so it needs this long to reach the last one.
	pause = 2
	sessions = ()

	def install(self):
		self.sql(read_file(self.options.plain))

	def set_up(self):
		super().set_up()
		command = [f'{self.options.bindir}/psql', '-X', '-h', self.host, '-c', "CALL ruststream.work('59 s')", 'postgres', 'app']
		self.sessions = [Service(command, f'{self.place}/sessions') for _ in range(3)]
		for session in self.sessions:
			self.cleanup.callback(session.end)

	def look(self):
		super().look()
		for session in self.sessions:
			session.keep_running()
