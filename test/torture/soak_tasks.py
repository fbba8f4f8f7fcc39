"""The Python tasks of the depot in soak_plain.py.  Each one writes a row, which only an innocent task may commit."""

import asyncio
import os
import signal
import time

import pg_ruststream

RELEASE = int(os.environ.get('RELEASE', 0))
EFFECT = 'INSERT INTO handled VALUES (%s, %s)'

# Each deployment changes a setting, so that "apply" has to write.
pg_ruststream.queue('default', retry_delay=f'{1 + RELEASE % 2} s')


def id_and_attempt():
	delivery = pg_ruststream.delivery()
	return [delivery.id, delivery.attempt]


@pg_ruststream.task
def innocent(connection):
	connection.execute(EFFECT, id_and_attempt())
	time.sleep(0.2)


@pg_ruststream.task
async def innocent_async(connection):
	await connection.execute(EFFECT, id_and_attempt())
	await asyncio.sleep(0.5)


@pg_ruststream.task
def outlast(connection, release):
	"""Run until the worker of this release is stopped.  In the next release, end immediately."""
	connection.execute(EFFECT, id_and_attempt())
	connection.execute(f"SET LOCAL application_name = 'outlast {release}'")
	while release == RELEASE:
		time.sleep(1)


@pg_ruststream.task(max_attempts=2, timeout=1)
def hang(connection):
	"""Hang even after the timeout's exception, so that the worker has to kill the process."""
	connection.execute(EFFECT, id_and_attempt())
	try:
		time.sleep(3600)
	finally:
		time.sleep(3600)


@pg_ruststream.task(max_attempts=2)
def crash(connection):
	connection.execute(EFFECT, id_and_attempt())
	os.kill(os.getpid(), signal.SIGKILL)


@pg_ruststream.task(max_attempts=2)
async def crash_async(connection):
	"""Kill the process in which the innocent async tasks run too."""
	await connection.execute(EFFECT, id_and_attempt())
	os.kill(os.getpid(), signal.SIGKILL)
