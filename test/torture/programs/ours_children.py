"""The handler for children.py.  It shows its process id in the trace and in pg_stat_activity, and records its attempt."""

import os
import time

import pg_ruststream


@pg_ruststream.handler('tasks')
def handle(row):
	os.write(1, f'{os.getpid()} HANDLER\n'.encode())
	# Kills hit the handler both before its transaction and during a query.
	time.sleep(0.01)
	connection = pg_ruststream.begin()
	connection.execute(f"SET LOCAL application_name = '{os.getpid()}'")
	connection.execute('INSERT INTO completed VALUES (%s, %s)', [row['id'], pg_ruststream.delivery().attempt])
	connection.execute("SELECT leave_effect('tasks', %s, seconds => 0.01)", [row['id']])
	# COMMIT evaluates this cursor, which then stays open.  A deferred trigger would already run in the settlement.
	if connection.execute("SELECT FROM pg_cursors WHERE name = 'gate'").rowcount:
		connection.execute('CLOSE gate')
	connection.execute('DECLARE gate CURSOR WITH HOLD FOR SELECT pg_advisory_xact_lock_shared(0)')
	os.write(1, f'{os.getpid()} SETTLE\n'.encode())
