"""Deliver all due tasks with the example worker, once for each line of input."""

import sys

from worker import Outcome, connect, deliver


def handle(connection, task):
    action, delay = connection.execute(
        "SELECT * FROM answer(%s, %s, %s)", [task.payload, task.attempt, task.id]
    ).fetchone()
    if action == "error":
        raise ValueError("PostgreSQL cannot store \0 in a text")
    if action != "ack":
        raise Outcome(action, delay)


for line in sys.stdin:
    with connect() as connection:
        while deliver(connection, "jobs", handle, 1) > 0:
            pass
    print("drained", flush=True)
