"""The helpers that all databases of soak.py share."""

import os
import sys
import time
from collections import namedtuple
from pathlib import Path

import psycopg
from process import Service

STARVATION = 60  # the seconds from publishing within which each task must end

Result = namedtuple('Result', 'database tasks lost repeated starved wrong longest_wait')


class Worker(Service):
	"""A program in its own session, like each process of PostgreSQL.

	Linux can divide the CPU equally among sessions.  On a busy machine, one share is too little for all workers together.
	"""

	separation = {'start_new_session': True}


def connect(database, role=None):
	return psycopg.connect(dbname=database, user=role, autocommit=True)


def ask(database, role, *statements):
	"""Run statements in a new session, and return the first value of the last one, or None."""
	with connect(database, role) as session:
		for statement in statements:
			cursor = session.execute(statement)
		return cursor.fetchone()[0] if cursor.description else None


def remaining(count, seconds):
	"""Wait until the function "count" returns 0, or the seconds have passed.  Return its last result."""
	deadline = time.monotonic() + seconds
	while (left := count()) and time.monotonic() < deadline:
		time.sleep(0.2)
	return left


def python_command(*arguments):
	return [sys.executable, '-m', 'pg_ruststream', *arguments]


def python_environment(database):
	path = os.pathsep.join([str(Path(__file__).with_name('programs')), *sys.path])
	return {'DATABASE_URL': f'postgresql://migration@/{database}', 'PYTHONPATH': path}
