"""The report must show each kind of defect, and must not count the kill of an idle worker."""

import functools
import unittest

from process import next_step
from server import find_defects
from soak import keeps_growing
from soak_plain import allowed_starts
from subject import examine


def defects(*effects, queue='keys', **more):
	"""Return the numbers of lost, repeated and misordered tasks among the tasks 1 and 2 of one key."""
	return examine(queue, {1, 2}, [(row, times, was_delayed, 'key', turn) for row, times, was_delayed, turn in effects], **more)[2:5]


class Counting(unittest.TestCase):
	def test_lost(self):
		self.assertEqual(defects((1, 1, False, 1)), (1, 0, 0))
		self.assertEqual(defects((1, 1, False, 1), dead={2}), (0, 0, 0))

	def test_repeated(self):
		self.assertEqual(defects((1, 3, False, 1), (2, 1, False, 2)), (0, 2, 0))
		self.assertEqual(defects((1, 1, False, 1), (2, 1, False, 2), dead={2}), (0, 1, 0))
		self.assertEqual(defects((1, 1, False, 1), dead=[2, 2]), (0, 1, 0))

	def test_cancelled(self):
		self.assertEqual(defects((1, 1, False, 1), cancelled=[2]), (0, 0, 0))
		self.assertEqual(defects((1, 1, False, 1), (2, 1, False, 2), cancelled=[2]), (0, 1, 0))
		self.assertEqual(defects((1, 1, False, 1), cancelled=[2, 2]), (0, 1, 0))

	def test_at_the_same_time(self):
		self.assertEqual(defects((1, 1, False, 1), (2, 1, False, 1)), (0, 0, 1))

	def test_overtaken(self):
		self.assertEqual(defects((2, 1, False, 1), (1, 1, False, 2)), (0, 0, 1))
		self.assertEqual(defects((2, 1, False, 1), (1, 1, False, 2), quarantined={1}), (0, 0, 0))
		self.assertEqual(defects((2, 1, False, 1), (1, 1, True, 2)), (0, 0, 0))
		self.assertEqual(defects((2, 1, False, 1), (1, 1, True, 2), queue='FIFO'), (0, 0, 1))
		self.assertEqual(defects((2, 1, True, 1), (1, 1, False, 2)), (0, 0, 1))

	def test_abort(self):
		abort = '1|00000|LOG:  server process (PID 7) was terminated by signal 6: Aborted'
		self.assertTrue(find_defects(abort, set()))
		self.assertFalse(find_defects('7|53100|PANIC:  could not write: No space left on device\n' + abort, set()))

	def test_steps(self):
		for words, step in {
			'BEGIN': None,
			'BEGIN,CLAIM 0,COMMIT': None,
			'BEGIN,CLAIM,COMMIT,LOCK 0': None,
			'BEGIN,CLAIM,COMMIT,BEGIN': 'claim',
			'HANDLER,ROLLBACK,BEGIN': 'settlement',
			'HANDLER,SETTLE,COMMIT': 'commit',
			'HANDLER,SETTLE,COMMIT,BEGIN': None,
		}.items():
			self.assertEqual(functools.reduce(next_step, words.split(','), None), step, words)


class Growth(unittest.TestCase):
	def test_a_leak_keeps_growing(self):
		self.assertTrue(keeps_growing([50 + 3 * i for i in range(20)], noise=20))

	def test_warming_up_a_step_and_a_sawtooth_do_not(self):
		for values in [10, 20, 40] + [80] * 17, [50] * 12 + [90] * 8, [10, 30, 50, 70, 90] * 4:
			self.assertFalse(keeps_growing(values, noise=20))


class Starts(unittest.TestCase):
	def test_only_row_locks_may_miss_a_lost_session(self):
		for queue, starts in {'row_lock': [2, 3], 'lease': [2], 'advisory_lock': [2]}.items():
			self.assertEqual(list(allowed_starts('crashing', queue, deployments=1, short_starts=3)), starts)

	def test_only_a_few_short_starts_of_a_hanging_task_are_free(self):
		self.assertEqual(list(allowed_starts('hanging', 'timed_row_lock', deployments=1, short_starts=0)), [2])
		self.assertEqual(list(allowed_starts('hanging', 'timed_row_lock', deployments=1, short_starts=9)), [2, 3, 4, 5])


unittest.main()
