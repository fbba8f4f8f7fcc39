"""The handler for the Python worker of soak.py.  It does the same as the function "handle" in soak.sql."""

import random
import time

import pg_ruststream
from psycopg.types.json import Jsonb


@pg_ruststream.handler('python')
def handle(row):
	if 'backlog' in row['payload']:
		# Longer than in SQL, because ten tasks run at once.
		time.sleep(0.5)
	pg_ruststream.begin().execute("CALL leave_effect('python', %s, %s)", [str(row['id']), Jsonb(row['payload'])])
	if row['id'] % 20 == 1 and pg_ruststream.delivery().attempt == 1:
		raise RuntimeError('the first attempt fails')
	if row['id'] % 20 == 2 and random.random() < 0.1:
		raise pg_ruststream.Snooze(1)
