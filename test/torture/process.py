"""Find out which step of a delivery a process is in, and kill the process during that step."""

import collections
import contextlib
import glob
import os
import re
import signal
import subprocess
import time

STEPS = ('claim', 'handler', 'settlement', 'commit')


def send(pid, number):
	with contextlib.suppress(ProcessLookupError):
		os.kill(pid, number)


def kill(pid):
	send(pid, signal.SIGKILL)


def state_of(pid):
	"""Return the state of a process as ps shows it, or X if the process has ended."""
	try:
		with open(f'/proc/{pid}/stat', encoding='utf-8') as file:
			return file.read().rpartition(') ')[2][0]
	except OSError:
		return 'X'


def children_of(pid):
	children = []
	for path in glob.glob(f'/proc/{pid}/task/*/children'):
		with contextlib.suppress(OSError), open(path, encoding='utf-8') as file:
			children += map(int, file.read().split())
	return children


def family_of(pid):
	"""Return the ids of a process and of all its descendants."""
	return [pid, *(member for child in children_of(pid) for member in family_of(child))]


@contextlib.contextmanager
def frozen(pid):
	"""Stop a process, so that it stays in the step that its trace shows.  Yield false if it has ended."""
	send(pid, signal.SIGSTOP)
	try:
		while (state := state_of(pid)) not in 'TZX':
			time.sleep(0.0002)
		yield state == 'T'
	finally:
		send(pid, signal.SIGCONT)


def next_step(step, word):
	"""Return the step of the delivery after a word of the trace, or None if no delivery is running."""
	match word, step:
		case ('CLAIM' | 'LOCK' | 'TAKE'), _:
			return 'claim'
		case 'HANDLER', _:
			return 'handler'
		case ('SETTLE', _) | ('ROLLBACK', 'handler'):
			return 'settlement'
		case 'COMMIT', 'settlement':
			return 'commit'
		# The claim of a lease and the settlement of a failure have transactions of their own.
		case ('BEGIN' | 'COMMIT'), ('claim' | 'handler' | 'settlement'):
			return step
	return None


class Trace:
	"""Follows a file with one line per step of a delivery.  The regular expression "prefix" captures the deliverer's number."""

	def __init__(self, path, prefix):
		self.file = open(path, 'rb', buffering=0)
		self.line = re.compile(f'^{prefix}((?:CLAIM|LOCK|TAKE)(?: 0)?|BEGIN|HANDLER|ROLLBACK|SETTLE|COMMIT|UNLOCK)\\b', re.M)
		self.tail = b''
		self.steps = {}
		self.callers = set()
		# The settlements of each deliverer's open transaction.
		self.settled = collections.Counter()

	def read(self):
		"""Return the new lines.  Update the steps of running deliveries, and the deliverers that have called a handler."""
		lines, _, self.tail = (self.tail + self.file.read()).rpartition(b'\n')
		text = lines.decode(errors='replace')
		for number, word in self.line.findall(text):
			deliverer = int(number or 0)
			if step := next_step(self.steps.pop(deliverer, None), word):
				self.steps[deliverer] = step
			if word == 'HANDLER':
				self.callers.add(deliverer)
			elif word == 'SETTLE':
				self.settled[deliverer] += 1
			elif word in ('BEGIN', 'ROLLBACK'):
				self.settled[deliverer] = 0
		return text

	def clear(self):
		self.steps.clear()
		self.callers.clear()
		self.settled.clear()


class Service:
	"""A program that is started again when it has ended, as a service manager would do."""

	# In its own process group, the program does not get the Ctrl-C that ends the kills.
	separation = {'process_group': 0}

	def __init__(self, command, log, **environment):
		self.command = command
		self.log = log
		self.environment = {**os.environ, **environment}
		self.start()

	def start(self):
		with open(self.log, 'ab') as log:
			self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment,
				**self.separation)
		self.pid = self.process.pid
		self.started_at = time.monotonic()

	def keep_running(self):
		"""Start the program if it has ended, at most five times per second.  Return its exit status then."""
		status = self.process.poll()
		if status is None or time.monotonic() < self.started_at + 0.2:
			return None
		self.start()
		return status

	def end(self, number=signal.SIGKILL):
		self.process.send_signal(number)
		self.process.wait()
