"""The measurements of test/bench/celery/run.  Only one worker runs at a time.

Each side enqueues one task and copies it, so the whole backlog arrives at once, and
no publisher competes with the worker.
"""

import json
import os
import sys
import time
from operator import truediv
from statistics import median
from uuid import uuid4

import celery
import django
import ours
import psycopg
import redis
import theirs
import work
from django.core.management import call_command
from django.db import connection, transaction
from django.utils.module_loading import import_string
from programs import CONCURRENCY, running, wait_until, worker

ROUNDS, SCALE = (1, 0.1) if "--quick" in sys.argv else (3, 1)
TASKS = {"empty": 3000, "insert": 2000, "compute": 300, "create": 1600}
ROWS = {
    "empty": "empty tasks per second",
    "insert": "tasks with one `INSERT`, per second",
    "create": "the same through Django's ORM",
    "compute": "tasks that compute, per second",
    "memory": "memory with Django, MB",
}


def ask(statement):
    """Execute a statement, and return its first value, if any."""
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]


def connect_to(database):
    connection.close()
    connection.settings_dict["NAME"] = database


class Ours:
    command = "pg_ruststream work ours --quiet"
    django_command = "django ruststream_worker --quiet"
    settings = "ours_settings"
    unfinished = "ruststream_tasks.task WHERE processed_at IS NULL"

    def __init__(self, database):
        self.database = database

    def publish(self, kind, tasks):
        with transaction.atomic():
            if kind == "create":
                import_string("shop.tasks.create").enqueue()
            else:
                getattr(ours, kind).enqueue(connection.connection)
            ask(
                f"""INSERT INTO ruststream_tasks.task (group_name, payload)
                SELECT group_name, payload FROM generate_series(2, {tasks}), {self.unfinished}"""
            )
            ask("ANALYZE ruststream_tasks.task")

    def is_idle(self):
        return not ask(f"SELECT count(*) FROM {self.unfinished}")


class Celery:
    command = django_command = (
        "celery --quiet --app theirs worker --pool prefork"
        " --without-mingle --without-gossip --without-heartbeat"
    )
    settings = "theirs_settings"
    database = "plain"  # for its results
    broker = redis.Redis(unix_socket_path=theirs.SOCKET)

    def publish(self, kind, tasks):
        id = getattr(theirs, kind).apply_async(queue="original").id
        message = self.broker.lpop("original").decode()
        tag = json.loads(message)["properties"]["delivery_tag"]
        copies = [
            message.replace(id, str(uuid4())).replace(tag, str(uuid4()))
            for _ in range(tasks)
        ]
        self.broker.lpush("celery", *copies)

    def is_idle(self):
        return not self.broker.exists("celery", "unacked")


def check_concurrency(side: Ours | Celery, kind: str) -> None:
    """Fail unless exactly CONCURRENCY tasks run, while a lock stops their writes."""
    waiting = (
        "SELECT count(*) FROM pg_locks WHERE mode = 'RowExclusiveLock' AND NOT granted"
    )
    tasks = 2 * CONCURRENCY
    before = work.reported()
    with psycopg.connect(dbname=side.database) as locker:
        locker.execute("LOCK result IN SHARE MODE")
        side.publish(kind, tasks)
        wait_until(lambda: ask(waiting) >= CONCURRENCY)
        # Give surplus tasks the time to start.
        time.sleep(0.1)
        assert ask(waiting) == CONCURRENCY, "too many tasks run at a time"
    wait_until(lambda: work.reported() >= before + tasks and side.is_idle())


def measure_rate(side, kind):
    """Return the tasks per second.  The first fifth starts processes and connections."""
    tasks = int(TASKS[kind] * SCALE)
    ask("TRUNCATE result")
    before = work.reported()
    side.publish(kind, tasks)
    marks = []
    # The last tasks do not fill all slots.
    for share in 0.2, 0.95:
        wait_until(lambda: work.reported() >= before + tasks * share)
        marks.append((work.reported(), time.monotonic()))
    wait_until(lambda: work.reported() >= before + tasks and side.is_idle())
    assert work.reported() == before + tasks, "a task was repeated"
    if kind in ("insert", "create"):
        assert ask("SELECT count(*) FROM result") == tasks, "a row is missing"
    (first, began), (last, ended) = marks
    return (last - first) / (ended - began)


def measure_round(side):
    """Return a side's figure for each of ROWS."""
    connect_to(side.database)
    ask("TRUNCATE ruststream_tasks.task")
    figures = {}
    with worker(side.command, PGDATABASE=side.database):
        check_concurrency(side, "insert")
        for kind in "compute", "empty", "insert":
            figures[kind] = measure_rate(side, kind)
    with worker(
        side.django_command,
        DJANGO_SETTINGS_MODULE=side.settings,
        PGDATABASE=side.database,
    ) as process:
        check_concurrency(side, "create")
        figures["create"] = measure_rate(side, "create")
        family = [process, *process.children(recursive=True)]
        figures["memory"] = sum(each.memory_full_info().pss for each in family) / 2**20
    return figures


def print_table(rounds):
    """Print each side's medians, and the medians of the rounds' ratios to Celery."""
    print("| 10 tasks at a time | extension | plain SQL edition | Celery |")
    print("| --- | ---: | ---: | ---: |")
    for key, title in ROWS.items():
        *editions, their = ([each[key] for each in side] for side in zip(*rounds))
        cells = [
            f"{median(our):.0f} ({median(map(truediv, our, their)):.2f})"
            for our in editions
        ]
        print(f"| {title} | {' | '.join(cells)} | {median(their):.0f} |")


def main():
    os.environ["DJANGO_SETTINGS_MODULE"] = Ours.settings
    django.setup()
    for edition in "extension", "plain":
        ask(f"CREATE DATABASE {edition}")
        connect_to(edition)
        if edition == "extension":
            ask("CREATE EXTENSION ruststream")
        call_command("migrate", run_syncdb=True, verbosity=0)
        has_extension = ask("SELECT 'ruststream' IN (SELECT extname FROM pg_extension)")
        assert has_extension == (edition == "extension"), "the edition is wrong"
    server = ["redis-server", "--port", "0", "--unixsocket", theirs.SOCKET]
    with running([*server, "--save", ""]):
        wait_until(lambda: os.path.exists(theirs.SOCKET))
        print(
            f"PostgreSQL {ask('SHOW server_version')}, Celery {celery.__version__},"
            f" Redis {Celery.broker.info()['redis_version']}, {os.cpu_count()} cores\n"
        )
        sides = Ours("extension"), Ours("plain"), Celery()
        print_table([list(map(measure_round, sides)) for _ in range(ROUNDS)])


main()
