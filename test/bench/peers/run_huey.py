"""run_huey.py FILE TASKS: publish tasks, and run them in huey's consumer with one thread."""

import functools
import os
import signal
import sqlite3
import sys

from huey import SqliteHuey

path, tasks = sys.argv[1], int(sys.argv[2])
huey = SqliteHuey(filename=path, fsync=True, results=False)


@functools.cache
def connection():
    return sqlite3.connect(path, isolation_level=None)


@huey.task()
def insert(number, payload):
    try:
        connection().execute(
            "INSERT INTO effect (job, payload) VALUES (?, ?)", (number, payload)
        )
    finally:
        if number == tasks:
            os.kill(os.getpid(), signal.SIGINT)  # The consumer stops after this task.


# Publishing is not measured, so it has a connection that does not flush.
publisher = SqliteHuey(filename=path, fsync=False).storage
for n in range(1, tasks + 1):
    publisher.enqueue(huey.serialize_task(insert.s(n, f'{{"n": {n}}}')))
publisher.close()
huey.create_consumer(workers=1, periodic=False).run()
