#!/usr/bin/python3
"""Kill processes while they deliver tasks, and count the tasks that were lost or repeated.

script/torture builds the files that this program needs, and calls it.
"""

import argparse
import math
import os
import signal
import sys
import tempfile

from children import Children, PlainChildren
from client import Mariadb, MariadbWithoutPipeline, Mysql, MysqlWithoutPipeline, SharingSqlite, Sqlite
from node import NODE_SUBJECTS
from process import STEPS
from programs import PROGRAMS
from queues import Extension, Plain

SUBJECTS = {'extension': Extension, 'plain': Plain, 'sqlite': Sqlite, 'sqlite-shared': SharingSqlite,
	'mariadb': Mariadb, 'mariadb-no-pipeline': MariadbWithoutPipeline,
	'mysql': Mysql, 'mysql-no-pipeline': MysqlWithoutPipeline,
	'children': Children, 'children-plain': PlainChildren, **NODE_SUBJECTS, **PROGRAMS}


def print_table(head, rows):
	print('\n| ' + ' | '.join(head) + ' |\n| --- |' + ' ---: |' * (len(head) - 1))
	for row in rows:
		print('| ' + ' | '.join(f'{cell:,}' if isinstance(cell, int) else cell or '-' for cell in row) + ' |')


def percentiles(times):
	"""Return the median and the 99th percentile."""
	return [f'{sorted(times)[math.ceil(len(times) * share) - 1] * 1000:,.0f} ms' if times else '' for share in (0.5, 0.99)]


def total(counts):
	"""Return the sum of the counts that apply, or None if none does."""
	known = [count for count in counts if count is not None]
	return sum(known) if known else None


def report(subjects):
	counts = ['tasks', 'lost', 'repeated', 'out of order', 'quarantined', 'dead letters']
	times = ['next delivery, median', '99th percentile']
	for subject in subjects:
		print(f'\n### {subject.name}')
		print_table(['queue', *counts], subject.results)
		print_table(['`kill -9` of', *STEPS, *times],
			[[kind, *(subject.kills[kind, step] for step in STEPS), *percentiles(subject.times[kind])] for kind in subject.kinds])
		if +subject.events:
			print_table(['event', 'times'], sorted((+subject.events).items()))
		for problem in subject.problems:
			print(f'\nProblem: {problem}')
	print('\n### Summary')
	print_table(['subject', 'kills', *counts, *times],
		[[subject.name, subject.kills.total(), *map(total, list(zip(*subject.results))[1:]), *percentiles(sum(subject.times.values(), []))]
			for subject in subjects if subject.results])


def main():
	parser = argparse.ArgumentParser(description=__doc__)
	parser.add_argument('subjects', nargs='+', choices=SUBJECTS)
	parser.add_argument('--time', type=float, default=math.inf, help='end after so many seconds')
	parser.add_argument('--kills', type=int, default=math.inf, help='end after so many kills per subject')
	parser.add_argument('--bindir', help="the directory of PostgreSQL's programs")
	parser.add_argument('--settings', help='a file with settings by which the server finds the extension')
	parser.add_argument('--preload', default='', help="the server's LD_PRELOAD, with the library of clock.c")
	parser.add_argument('--plain', help='the script of the plain SQL edition')
	parser.add_argument('--client', help='the command line of the client')
	parser.add_argument('--disks', help='the directory in which with_disks has mounted a file system for each subject')
	options = parser.parse_args()

	def stop(*_):
		for subject in subjects:
			subject.is_over.set()

	# The caller removes TMPDIR, or keeps it for the logs.
	subjects = [SUBJECTS[name](options, tempfile.mkdtemp(prefix=f'{name}.'), options.disks and os.path.join(options.disks, name))
		for name in options.subjects]
	signal.signal(signal.SIGTERM, stop)
	signal.signal(signal.SIGINT, stop)
	for subject in subjects:
		subject.start()
	for subject in subjects:
		subject.join()
	report(subjects)
	return int(any(subject.has_failed() for subject in subjects))


if __name__ == '__main__':
	sys.exit(main())
