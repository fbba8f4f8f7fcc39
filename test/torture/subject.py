"""Control a run and count its tasks, in the same way for all subjects (the systems under test)."""

import collections
import contextlib
import itertools
import os
import random
import shutil
import sys
import threading
import time
import traceback

from process import STEPS

WORKER = 'a worker'
FULL_DISK = 'the disk was full, and a write failed'
CANCELLED = 'a task was cancelled'
SNOOZED = 'a task was snoozed'

# A subject that makes no progress for this many seconds has failed.
PATIENCE = 120

# A count is None if it does not apply to the queue.
Result = collections.namedtuple('Result', 'queue tasks lost repeated out_of_order quarantined dead_letters')


def read_file(name):
	with open(os.path.join(sys.path[0], name), encoding='utf-8', errors='replace') as file:
		return file.read()


def examine(queue, published, effects, quarantined=frozenset(), dead=(), cancelled=()):
	"""Compare the published ids with the effects (id, times, was_delayed, key, turn), which are sorted by turn."""
	ended = {effect[0] for effect in effects}.union(dead, cancelled)
	# Each task must have either one effect, or be dead, or be cancelled once.
	repeated = sum(effect[1] for effect in effects) + len(dead) + len(cancelled) - len(ended & published)
	out_of_order = 0
	last = {}
	for row, _, was_delayed, key, turn in effects:
		if key is None:
			continue
		last_row, last_turn = last.get(key, (0, 0))
		out_of_order += turn == last_turn
		# A task may overtake one that was quarantined.  Except in a FIFO group, it may also overtake one that was
		# delayed.
		if row not in quarantined and (not was_delayed or 'fifo' in queue.lower()):
			out_of_order += row < last_row
		last[key] = (max(row, last_row), turn)
	return Result(queue, len(published), len(published - ended), repeated, out_of_order if last else None, len(quarantined), len(dead))


class Subject(threading.Thread):
	"""Something that delivers tasks while its processes are killed.  Each subclass has these methods:

	set_up: start the servers and workers
	look: read the traces, and start the processes that have ended
	strike: kill processes of a kind if a delivery is in one of the given steps.  Return that step, or None
	finish: wait until all tasks have ended, and return a Result for each queue
	"""

	# How often a process of each kind is killed, relative to the others.
	kinds = {}
	# A run continues beyond the requested number of kills until each of these events has happened.
	accidents = {}
	awaited = []
	# The longest time between a recovery and the next kill, in seconds.
	pause = 0.1
	# False if the subject promises only that each task runs at least once.
	is_ours = True

	def __init__(self, options, place, disk):
		super().__init__(daemon=True)
		self.options = options
		self.place = place
		self.disk = disk
		self.cleanup = contextlib.ExitStack()
		self.threads = []
		self.is_over = threading.Event()
		self.has_met_full_disk = False
		self.kills = collections.Counter()
		self.times = collections.defaultdict(list)
		self.events = collections.Counter()
		self.problems = []
		self.results = []

	def run(self):
		with self.reported(), self.cleanup:
			self.set_up()
			with self.reported():
				self.torture()
			self.is_over.set()
			self.until(lambda: not any(thread.is_alive() for thread in self.threads), 'the last publication', 0.05)
			self.results = self.finish()

	def has_failed(self):
		return bool(self.problems) or any(result.lost or result.out_of_order or (result.repeated and self.is_ours) for result in self.results)

	@contextlib.contextmanager
	def reported(self):
		"""Report an exception as a problem."""
		try:
			yield
		except TimeoutError as error:
			self.problems.append(str(error))
		except Exception:
			self.problems.append(traceback.format_exc())

	def repeat(self, work, pause):
		"""Call a function in the background, again and again, until the kills are over."""

		def loop():
			with self.reported():
				work()
				while not self.is_over.wait(pause):
					work()

		self.threads.append(threading.Thread(target=loop, daemon=True))
		self.threads[-1].start()

	def watch(self, seconds, condition=lambda: False, interval=0.003):
		"""Keep the subject running until a function returns a true value, or the time is over.  Return its last value."""
		end = time.monotonic() + seconds
		while True:
			self.look()
			if (value := condition()) or time.monotonic() >= end:
				return value
			time.sleep(interval)

	def until(self, condition, what, interval=0.003):
		if value := self.watch(PATIENCE, condition, interval):
			return value
		raise TimeoutError(f'Waited {PATIENCE} seconds for {what}.')

	def until_none_left(self, count, what):
		"""Wait until a function returns 0.  Fail if its result stops falling."""
		while left := count():
			self.until(lambda: count() < left, what, 0.3)
			self.watch(0.3, interval=0.05)

	def wait_for_pruning(self, table):
		"""Wait until a queue has no ended rows except dead ones.  A dead row that was deleted counts as lost."""
		query = f"SELECT COUNT(*) FROM {table} WHERE processed_at IS NOT NULL AND outcome <> 'dead'"
		with self.reported():
			self.until_none_left(lambda: self.sql(query)[0][0], f'the pruning of {table}')

	def torture(self):
		end = time.monotonic() + self.options.time
		# Subjects with the same kinds get the same sequence of kills.  A short run has each kind, too.
		dice = random.Random(0)
		drawn = iter(lambda: dice.choices(list(self.kinds), self.kinds.values())[0], None)
		for number, kind in enumerate(itertools.chain(self.kinds, drawn)):
			is_complete = number >= self.options.kills and all(self.events[what] for what in [*self.accidents, *self.awaited])
			if is_complete or time.monotonic() > end or self.is_over.is_set():
				return
			if self.disk and number % 500 == 10:
				self.fill_disk()
			self.prepare(kind)
			# An occasional long pause lets leases and timeouts expire.
			self.watch(dice.random() * (1.5 if number % 100 == 7 else self.pause), interval=0.01)
			self.kills[kind, self.aim(kind)] += 1

	def prepare(self, kind):
		"""Prepare a kill of this kind."""

	def aim(self, kind):
		"""Kill during a delivery, and return its step.  Wait briefly for a chosen step, because some steps are very short."""
		chosen = [random.choice(STEPS)]
		return (self.watch(self.pause / 3, lambda: self.strike(kind, chosen), 0.001)
			or self.until(lambda: self.strike(kind, STEPS), f'a delivery during which to kill {kind}'))

	def resize_disk(self, size):
		"""Ask with_disks for another size, and wait for it."""
		before = shutil.disk_usage(self.disk).total
		os.write(3, f'{os.path.basename(self.disk)} {size}\n'.encode())
		self.until(lambda: shutil.disk_usage(self.disk).total != before, "the disk's new size")

	def fill_disk(self):
		"""Keep the disk full until a second after a write has failed.  Give up after 10 s, because a database may reuse space in its files."""
		usage = shutil.disk_usage(self.disk)
		self.resize_disk(usage.used + (1 << 24))
		with open(f'{self.disk}/ballast', 'wb') as file:
			os.unlink(file.name)

			def take_space():
				with contextlib.suppress(OSError):
					os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, shutil.disk_usage(self.disk).free)

			self.has_met_full_disk = False
			if self.watch(10, lambda: take_space() or self.has_met_full_disk, 0.01):
				self.events[FULL_DISK] += 1
				self.watch(1, take_space, 0.01)
		self.resize_disk(usage.total)
