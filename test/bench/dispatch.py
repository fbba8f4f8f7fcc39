"""The workers and measurements of test/bench/dispatch.  Each side has a database."""

import asyncio
import json
import multiprocessing
import signal
import sys
import time
from contextlib import contextmanager
from functools import cache
from operator import truediv
from statistics import median

import asyncpg
import pgqueuer
import psycopg
import uvloop
from server import server_cpu

import pg_ruststream

SIDES = "extension", "plain", "pgqueuer"
# The kind of the tasks, the concurrency, and the number of tasks.
CASES = {
    "empty, 16 at a time": ("empty", 16, 4000),
    "empty, 200 at a time": ("empty", 200, 10000),
    "one `INSERT`, 16 at a time": ("insert", 16, 1000),
    "the same with a separate commit": ("separate", 16, 1000),
}
POOL = 10
ROUNDS, SCALE = (1, 0.2) if "--quick" in sys.argv else (3, 1)

processes = multiprocessing.get_context("fork")


class Progress:
    """Shared memory in which a worker reports, so that watching costs the server nothing."""

    def __init__(self):
        self.done = processes.RawValue("q")
        self.waiting = processes.RawValue("q")
        self.is_counted = processes.RawValue("b")

    async def handle(self, kind, insert):
        """Do the work of one task, which is the same on each side."""
        if kind == "wait":
            self.waiting.value += 1
            while not self.is_counted.value:
                await asyncio.sleep(0.01)
            return
        if kind != "empty":
            await insert("INSERT INTO result VALUES (1)")
        self.done.value += 1

    def check_concurrency(self, side: str, expected: int) -> None:
        """Fail unless exactly so many tasks of the kind "wait" run.  Then let them finish."""
        deadline = time.monotonic() + 30
        while self.waiting.value < expected and time.monotonic() < deadline:
            time.sleep(0.005)
        # Give surplus tasks the time to start.
        time.sleep(0.1)
        count = self.waiting.value
        self.is_counted.value = True
        assert count == expected, f"{side} runs {count} tasks instead of {expected}"

    def wait_for(self, tasks):
        """Wait until so many tasks are done, and return their actual number."""
        deadline = time.monotonic() + 120
        while self.done.value < tasks:
            assert time.monotonic() < deadline, "the worker has stopped"
            time.sleep(0.005)
        return self.done.value


def run_ours(side, progress, concurrency):
    async def insert(statement):
        connection = await pg_ruststream.begin_async()
        await connection.execute(statement)

    @cache
    def own_pool():
        """Return a future of a pool like PgQueuer's, on the worker's event loop."""
        pool = asyncpg.create_pool(database=side, min_size=0, max_size=POOL)
        return asyncio.ensure_future(pool)

    async def insert_separately(statement):
        await (await own_pool()).execute(statement)

    async def handle(kind):
        await progress.handle(kind, insert_separately if kind == "separate" else insert)

    pg_ruststream.task(name="default")(handle)
    pg_ruststream.Worker(
        f"dbname={side}", concurrency=concurrency, pool_size=POOL
    ).run()


async def run_pgqueuer(progress, concurrency):
    connection = await asyncpg.connect(database="pgqueuer")
    pool = await asyncpg.create_pool(database="pgqueuer", min_size=0, max_size=POOL)
    worker = pgqueuer.PgQueuer.from_asyncpg_connection(connection)

    @worker.entrypoint("default")
    async def handle(job):
        await progress.handle(*json.loads(job.payload)["args"], pool.execute)

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.shutdown.set)
    # It allows no larger batches.
    await worker.run(batch_size=concurrency // 2, max_concurrent_tasks=concurrency)


@contextmanager
def worker(side, concurrency):
    """Run a side's worker in another process, and yield its Progress."""
    progress = Progress()

    def run():
        if side == "pgqueuer":
            uvloop.run(run_pgqueuer(progress, concurrency))
        else:
            run_ours(side, progress, concurrency)

    process = processes.Process(target=run)
    process.start()
    try:
        yield progress
    finally:
        process.terminate()
        process.join()


async def install_pgqueuer():
    connection = await asyncpg.connect(database="pgqueuer")
    await pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection)).install()
    await connection.close()


def install(side):
    """Create a side's database, and return a connection to it."""
    with psycopg.connect(autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {side}")
    connection = psycopg.connect(dbname=side, autocommit=True)
    connection.execute("CREATE TABLE result (task int)")
    if side == "pgqueuer":
        asyncio.run(install_pgqueuer())
    else:
        pg_ruststream.apply(f"dbname={side}", extension=side == "extension")
    return connection


def table_of(side):
    return "pgqueuer" if side == "pgqueuer" else "ruststream_tasks.task"


def publish(side, kind, tasks):
    payload = json.dumps({"task": "default", "args": [kind]})
    if side == "pgqueuer":
        rows = (
            "(priority, status, entrypoint, payload) SELECT 0, 'queued', %s, %s::bytea"
        )
    else:
        rows = "(group_name, payload) SELECT %s, %s::jsonb"
    databases[side].execute(
        f"INSERT INTO {table_of(side)} {rows} FROM generate_series(1, %s)",
        ["default", payload, tasks],
    )


def measure_burst(side, kind, concurrency, tasks):
    """Return the tasks per second, and the server's microseconds per task."""
    tasks = int(tasks * SCALE)
    databases[side].execute(f"TRUNCATE {table_of(side)}, result")
    publish(side, "wait", 2 * concurrency)
    publish(side, kind, tasks + 800)
    databases[side].execute(f"VACUUM (ANALYZE) {table_of(side)}")
    with worker(side, concurrency) as progress:
        progress.check_concurrency(side, concurrency)
        # By then, the sessions have started and made their plans.
        first = progress.wait_for(400)
        cpu, began = server_cpu(), time.monotonic()
        done = progress.wait_for(400 + tasks) - first
        cpu, seconds = server_cpu() - cpu, time.monotonic() - began
        return done / seconds, cpu * 1e6 / done


def print_table(heading, results, index):
    """Print each side's medians, and the medians of the rounds' ratios to PgQueuer."""
    print(f"\n| {heading} | extension | plain SQL edition | PgQueuer |")
    print("| --- | ---: | ---: | ---: |")
    for title, rounds in results.items():
        *editions, their = ([each[index] for each in side] for side in zip(*rounds))
        cells = [
            f"{median(our):.0f} ({median(map(truediv, our, their)):.2f})"
            for our in editions
        ]
        print(f"| {title} | {' | '.join(cells)} | {median(their):.0f} |")


pg_ruststream.queue("default")
databases = {side: install(side) for side in SIDES}
results = {
    title: [[measure_burst(side, *case) for side in SIDES] for _ in range(ROUNDS)]
    for title, case in CASES.items()
}
print_table("async tasks per second", results, 0)
print_table("the server's CPU per task, µs", results, 1)
