"""The tasks of test_django_writes.py, which copies this file to shop/tasks.py.

Each case does something, and then its task fails.  A task's second attempt succeeds.
"""

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import patch

from asgiref.sync import sync_to_async
from django.db import DatabaseError, connection, connections, models, transaction
from django.db.models import F, functions
from django.db.models.functions import Abs
from django.db.transaction import atomic
from psycopg import sql

from django.tasks import task

import pg_ruststream
from pg_ruststream import Retry, Snooze, begin, delivery
from pg_ruststream.django import options

INSERT = "INSERT INTO done VALUES (1)"


class Done(models.Model):
    n = models.IntegerField(primary_key=True)

    class Meta:
        db_table = "done"
        managed = False


def query(text, values=None, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(text, values)
        return cursor.fetchall() if cursor.description else None


def run(*texts, using="default"):
    return lambda: [query(text, using=using) for text in texts]


def committed(*steps, using="default"):
    def case():
        with atomic(using):
            for step in steps:
                step()

    return case


def rolled_back(*steps, using="default"):
    def case():
        with suppress(ZeroDivisionError):
            committed(*steps, lambda: 1 / 0, using=using)()

    return case


def refused(step):
    def case():
        try:
            step()
        except DatabaseError:
            return
        raise pg_ruststream.Discard("the server has accepted the statement")

    return case


def driver():
    connection.ensure_connection()
    return connection.connection


def copy_from(cursor):
    with cursor.copy("COPY done (n) FROM STDIN") as copy:
        copy.write_row([1])


def copy_to():
    with connection.cursor().copy("COPY (SELECT n FROM done) TO STDOUT") as copy:
        list(copy)


def in_transaction_of_driver():
    with driver().transaction():
        query(INSERT)


def by_hand(end):
    def case():
        transaction.set_autocommit(False)
        query(INSERT)
        end()
        transaction.set_autocommit(True)

    return case


def in_thread_pool():
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: (query(INSERT), connection.close())).result()


def in_thread():
    thread = threading.Thread(target=lambda: (query(INSERT), connection.close()))
    thread.start()
    thread.join()


def in_interpreter():
    with InterpreterPoolExecutor(1) as pool:
        if pool.submit(abs, -1).exception():
            raise pg_ruststream.Discard("the call has failed")


def of_other_vendor():
    """A server such as CockroachDB uses psycopg, but lacks the functions of the probe."""
    other, text = connection.copy(), "SELECT current_query()"
    other.vendor = "cockroachdb"
    with closing(other):
        if other.cursor().execute(text).fetchall() != [(text,)]:
            raise pg_ruststream.Discard("the query has changed")


def iterate(function):
    """Use the cursor of QuerySet.iterator."""
    with connection.chunked_cursor() as cursor:
        cursor.execute(f"SELECT {function}()").fetchall()


def read_through_function():
    with connection.cursor() as cursor:
        cursor.execute("SELECT reader(%s), '%%;' -- a comment", [7])
        if cursor.fetchall() != [(7, "%;")] or cursor.rowcount != 1 or cursor.nextset():
            raise pg_ruststream.Discard("the result has changed")


def conflict():
    query(INSERT)
    begin()
    query("DO $$BEGIN RAISE serialization_failure; END$$")


def raising(error):
    def case():
        query(INSERT)
        raise error

    return case


def hook(step):
    return lambda: transaction.on_commit(step)


def enqueue():
    blocking.enqueue("nothing")


lock = run("SELECT FROM fixed FOR UPDATE")
insert_in_lite = run(INSERT, using="lite")

# After these cases, the task is dead.
WRITES = {
    "create": lambda: Done.objects.create(n=1),
    "bulk": lambda: Done.objects.bulk_create([Done(n=1), Done(n=2)], batch_size=1),
    "update": run("/* select */ update fixed SET n = n"),
    "many": lambda: connection.cursor().executemany(
        "INSERT INTO done VALUES (%s)", [[1], [2]]
    ),
    "cte": run(f"WITH new AS ({INSERT} RETURNING n) SELECT * FROM new"),
    "function": run("SELECT writer()"),
    "quoted function": run('SELECT * FROM public."writer" ()'),
    "function with a name of the ORM": run("SELECT sign('it', 1)"),
    "the same in atomic": committed(run("SELECT sign('it', 1)")),
    "callproc": lambda: connection.cursor().callproc("writer"),
    "composed": lambda: driver().execute(sql.SQL("SELECT writer()")),
    "template": lambda: driver().execute(t"{sql.SQL(INSERT):q}"),
    "iterator": lambda: iterate("writer"),
    "do": run(f"DO $$BEGIN {INSERT}; END$$"),
    "several statements": run(f"SELECT 1; {INSERT}; SELECT 2"),
    "ddl": run("COMMENT ON TABLE done IS 'done'"),
    "copy": lambda: copy_from(connection.cursor()),
    "copy of the driver": lambda: copy_from(driver().cursor()),
    "atomic": committed(run(INSERT)),
    "function in atomic": committed(lock, run("SELECT writer()")),
    "released savepoint": committed(committed(run(INSERT))),
    "before a savepoint": committed(run(INSERT), rolled_back(run(INSERT))),
    "before begin": lambda: (query(INSERT), begin()),
    "conflict": conflict,
    "enqueue": enqueue,
    "enqueue in atomic": committed(enqueue),
    "enqueue of the driver": lambda: of_library.enqueue(driver(), "nothing"),
    "other database": run(INSERT, using="other"),
    "beside the transaction": lambda: (begin(), query(INSERT, using="other")),
    "bound by the server": lambda: query("SELECT writer(), %s", [1], "other"),
    "sqlite": insert_in_lite,
    "sqlite returning": run(f"{INSERT} RETURNING n", using="lite"),
    "sqlite atomic": committed(insert_in_lite, using="lite"),
}

# After these cases, the task is retried.
READS = {
    "read": lambda: list(Done.objects.annotate(size=Abs("n")).iterator()),
    "count": lambda: Done.objects.filter(n__in=[1, 2]).count(),
    "words": run("SELECT 'insert; delete' AS \"update\" -- into"),
    "reading function": read_through_function,
    "reading cte": run("WITH old AS (DELETE FROM done WHERE false) SELECT 1"),
    "no rows": lambda: Done.objects.filter(n=-1).update(n=1),
    "settings": run("SET work_mem = '8MB'; RESET work_mem", "SHOW work_mem"),
    "copy to": copy_to,
    "row lock": committed(lock, read_through_function),
    "rollback": rolled_back(run(INSERT)),
    "function rolled back": rolled_back(run("SELECT writer()")),
    "savepoint": committed(rolled_back(run(INSERT)), read_through_function),
    "outer rollback": rolled_back(committed(run(INSERT))),
    "refused in atomic": refused(committed(run(INSERT, "SELECT 1 / 0"))),
    "after begin": lambda: (begin(), query(INSERT), enqueue()),
    "enqueue rolled back": rolled_back(enqueue),
    "retry": raising(Retry(delay=0)),
    "read bound by the server": lambda: query("SELECT abs(%s)", [1], "other"),
    "sqlite read": run("SELECT abs(n) FROM done", using="lite"),
    "sqlite no rows": run("DELETE FROM done WHERE n = -1", using="lite"),
    "sqlite refused": refused(run("INSERT INTO missing VALUES (1)", using="lite")),
    "sqlite rollback": rolled_back(insert_in_lite, using="lite"),
}

# A test's transaction does not allow these cases.
WRITES_WITH_COMMIT = {
    "hook": committed(hook(run(INSERT))),
    "failing hook": committed(hook(lambda: 1 / 0), run(INSERT)),
    "raw commit": run("BEGIN", INSERT, "COMMIT"),
    "manual commit": by_hand(transaction.commit),
    "transaction of the driver": in_transaction_of_driver,
    "procedure": refused(run("CALL commit_and_fail()")),
}
READS_WITH_COMMIT = {
    "refused": refused(run("INSERT INTO fixed VALUES (1)")),
    "refused function": refused(run("SELECT writer() / 0")),
    "refused commit": refused(committed(run("INSERT INTO deferred VALUES (1), (1)"))),
    "raw rollback": run("BEGIN", INSERT, "ROLLBACK"),
    "manual rollback": by_hand(transaction.rollback),
}


def hang():
    """Ignore the exception of a timeout, so that the worker must kill the process."""
    while True:
        with suppress(BaseException):
            time.sleep(1000)


sleep = run("SELECT pg_sleep(1000)")

TIMEOUTS_AFTER_WRITES = {
    "write and sleep": lambda: (query(INSERT), sleep()),
    "write and hang": lambda: (query(INSERT), hang()),
}
OTHER_TIMEOUTS = {
    "read and hang": lambda: (read_through_function(), hang()),
    "hang in atomic": committed(run(INSERT), hang),
    "slow function": run("SELECT reader(1), pg_sleep(1000)"),
    "slow write": run("INSERT INTO done SELECT 1 FROM pg_sleep(1000)"),
}


def mark(name):
    Path(f"{name}-{delivery().id}").touch()


def until_shutdown(first, then):
    return lambda: (first(), mark("ready"), then())


def keep_reading():
    while True:
        query("SELECT abs(1)")
        time.sleep(0.1)


def write_late(using):
    """Write when the worker has ended.  Only the thread of an embedded worker gets there."""

    def case():
        while not Path("gate").exists():
            time.sleep(0.05)
        try:
            committed(run(INSERT, using=using), using=using)()
        finally:
            mark("tried")

    return case


SHUTDOWNS = {
    "shutdown after a write": until_shutdown(run(INSERT), sleep),
    "shutdown after another database": until_shutdown(insert_in_lite, sleep),
    "shutdown after a thread": until_shutdown(in_thread, sleep),
    "shutdown of a hanging writer": until_shutdown(run(INSERT), hang),
    "shutdown of a waiting writer": until_shutdown(run(INSERT), lambda: time.sleep(99)),
    "shutdown in a read": until_shutdown(driver, OTHER_TIMEOUTS["slow function"]),
    "shutdown of a reader": until_shutdown(read_through_function, keep_reading),
    "shutdown in atomic": committed(until_shutdown(run(INSERT), sleep)),
    "shutdown before a write": until_shutdown(driver, write_late("other")),
    "shutdown before sqlite": until_shutdown(driver, write_late("lite")),
}


def report():
    """Read with the ORM's functions, lose the answer, and find the server unreachable."""
    rows = Done.objects.annotate(
        day=functions.TruncDate(functions.Now()),
        month=functions.TruncMonth(functions.Now()),
        text=functions.Length(functions.Cast("n", models.CharField(max_length=9))),
        price=functions.Round(F("n") / 3, 2),
        place=models.Window(functions.Rank(), order_by="n"),
        marker=models.Value(LOST),
    )
    driver()
    with patch.dict(os.environ, PGHOST=str(Path.cwd())):
        list(rows)


# The pooler of the test loses the answer of the transaction that has this comment.
LOST = " -- lose the answer"
LOST_WRITES = {
    "lost write": run(INSERT + LOST),
    "lost function": run("SELECT writer()" + LOST),
    "lost commit": committed(run(INSERT + LOST)),
    "lost namesake of the ORM": run("SELECT sign('it', 1)" + LOST),
    "lost in other database": run(INSERT + LOST, using="other"),
}
LOST_READS = {
    "lost read": run("SELECT gcd(1, 1)" + LOST),
    "lost report": report,
    "terminated read": run("SELECT reader(1), pg_terminate_backend(pg_backend_pid())"),
}


def write_and_grow():
    query(INSERT)
    data = b"x" * (250 << 20)
    time.sleep(1000)
    return data


def once(step):
    """Run a step only in the first start, even if that start costs no attempt."""

    def case():
        marker = Path(f"started-{delivery().id}")
        if not marker.exists():
            marker.touch()
            step()
        raise pg_ruststream.Discard("started again")

    return case


CASES = {
    **WRITES,
    **READS,
    **WRITES_WITH_COMMIT,
    **READS_WITH_COMMIT,
    **TIMEOUTS_AFTER_WRITES,
    **OTHER_TIMEOUTS,
    **SHUTDOWNS,
    **LOST_WRITES,
    **LOST_READS,
    "asyncio.run": lambda: asyncio.run(Done.objects.acreate(n=1)),
    "thread pool": in_thread_pool,
    "thread": in_thread,
    "interpreter": in_interpreter,
    "other vendor": of_other_vendor,
    "crash": lambda: (query(INSERT), os.kill(os.getpid(), signal.SIGKILL)),
    "write and grow": write_and_grow,
    "snooze": once(raising(Snooze(0))),
}


def body(case):
    if case != "nothing" and delivery().attempt == 1:
        CASES[case]()
        raise OSError("the mail server is down")


@task
def blocking(case):
    body(case)


@task
async def awaiting(case):
    await sync_to_async(body)(case)


@options(timeout=2)
@task
def blocking_briefly(case):
    body(case)


@options(timeout=2)
@task
async def awaiting_briefly(case):
    await sync_to_async(body)(case)


@options(max_attempts=20)
@task
def with_limit(case):
    body(case)


@options(atomic=True)
@task
def with_transaction(case):
    body(case)


@task(takes_context=True)
def with_context(context, case):
    body(case)


@pg_ruststream.task
def of_library(case):
    body(case)


@pg_ruststream.task
async def of_library_async(case):
    await sync_to_async(body)(case)


@pg_ruststream.cron("@yearly")
def of_cron():
    body("create")


pg_ruststream.queue("limited", max_attempts=5)


@pg_ruststream.middleware
def audit(call):
    """Write in each attempt, and record whether the worker will retry an error."""
    if call.kind != "run" or "AUDIT" not in os.environ:
        yield
        return
    query("INSERT INTO audit VALUES (%s, NULL)", [call.id])
    try:
        yield
    except OSError:
        query(
            "INSERT INTO audit VALUES (%s, %s)", [call.id, delivery().is_last_attempt]
        )
        raise
