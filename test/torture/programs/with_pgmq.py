"""A worker for pgmq.  The handler's write and the deletion of the message are one commit."""

import os
import threading
import time

import psycopg
from handler import handle


def deliver(connection):
	for message, in connection.execute("SELECT msg_id FROM pgmq.read_with_poll('tasks', vt => 30, qty => 1)").fetchall():
		with connection.transaction():
			handle(connection.execute, message)
			if not connection.execute("SELECT pgmq.delete('tasks', %s::bigint)", [message]).fetchone()[0]:
				raise psycopg.Rollback


def work():
	"""Deliver messages.  Connect again after a second, as the workers of examples/workers do."""
	while True:
		try:
			with psycopg.connect(os.environ['DATABASE_URL'], autocommit=True) as connection:
				while True:
					deliver(connection)
		except psycopg.Error:
			time.sleep(1)


for _ in range(2):
	threading.Thread(target=work).start()
