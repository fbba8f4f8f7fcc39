"""The workers and measurements of test/bench/dispatch.  Each side has a database."""

import asyncio
import json
import multiprocessing
import os
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median, quantiles

import asyncpg
import pgqueuer
import psycopg
import uvloop

import pg_ruststream

SIDES = {
    "pgqueuer": "PgQueuer",
    "extension": "extension",
    "plain": "plain",
    "extension_history": "extension, history",
    "plain_history": "plain, history",
}
QUEUES = ["default"] + [f"queue{number}" for number in range(1, 10)]
POOL = 10
ROUNDS = 1 if "--quick" in sys.argv else 5

processes = multiprocessing.get_context("fork")


class Progress:
    """Shared memory in which a worker reports, so that watching costs the server nothing."""

    def __init__(self):
        self.done = processes.RawValue("q")
        self.waits = processes.RawArray("d", 100_000)

    async def handle(self, kind, published_at, insert):
        """Do the work of one task, which is the same on each side."""
        wait = time.monotonic() - published_at
        if kind == "sleep":
            await asyncio.sleep(0.1)
        elif kind == "insert":
            await insert("INSERT INTO result VALUES (1)")
        self.waits[self.done.value] = wait * 1000
        self.done.value += 1

    def wait_for(self, tasks):
        """Wait until so many tasks are done, and return their actual number."""
        deadline = time.monotonic() + 120
        while self.done.value < tasks:
            assert time.monotonic() < deadline, "the worker has stopped"
            time.sleep(0.005)
        return self.done.value


def run_ours(side, progress, concurrency, queues):
    async def insert(statement):
        connection = await pg_ruststream.begin_async()
        await connection.execute(statement)

    async def handle(kind, published_at):
        await progress.handle(kind, published_at, insert)

    for queue in queues:
        pg_ruststream.task(name=queue, queue=queue)(handle)
    pg_ruststream.Worker(
        f"dbname={side}", concurrency=concurrency, pool_size=POOL, queues=queues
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
def worker(side, concurrency, queues=1):
    """Run a side's worker in another process, and yield its Progress."""
    progress = Progress()

    def run():
        if side == "pgqueuer":
            uvloop.run(run_pgqueuer(progress, concurrency))
        else:
            run_ours(side, progress, concurrency, QUEUES[:queues])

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


def install_ours(side):
    for queue in QUEUES:
        pg_ruststream.queue(queue)
    pg_ruststream.retention("1 day" if "history" in side else "0")
    pg_ruststream.apply(f"dbname={side}", extension="extension" in side)


def install(side):
    """Create a side's database, and return a connection to it."""
    with psycopg.connect(autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {side}")
    connection = psycopg.connect(dbname=side, autocommit=True)
    connection.execute("CREATE TABLE result (task int)")
    if side == "pgqueuer":
        asyncio.run(install_pgqueuer())
        return connection
    # A process can define only one retention.
    process = processes.Process(target=install_ours, args=[side])
    process.start()
    process.join()
    assert process.exitcode == 0
    return connection


def table_of(side):
    return "pgqueuer" if side == "pgqueuer" else "ruststream_tasks.task"


def publish(side, kind, tasks, queue="default"):
    payload = json.dumps({"task": queue, "args": [kind, time.monotonic()]})
    if side == "pgqueuer":
        rows = (
            "(priority, status, entrypoint, payload) SELECT 0, 'queued', %s, %s::bytea"
        )
    else:
        rows = "(group_name, payload) SELECT %s, %s::jsonb"
    databases[side].execute(
        f"INSERT INTO {table_of(side)} {rows} FROM generate_series(1, %s)",
        [queue, payload, tasks],
    )


def cpu_of(pids):
    """Return the CPU seconds of these processes, and of their children that have ended."""
    ticks = 0
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        except OSError:
            continue
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def server_cpu():
    pid = os.environ["POSTMASTER"]
    return cpu_of([*Path(f"/proc/{pid}/task/{pid}/children").read_text().split(), pid])


def sessions_of_worker(side):
    query = """SELECT pid FROM pg_stat_activity WHERE datname = current_database()
        AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""
    return [pid for (pid,) in databases[side].execute(query)]


def measure_burst(side, kind, concurrency, tasks):
    """Return the server's microseconds per task, the tasks per second, and the connections."""
    databases[side].execute(f"TRUNCATE {table_of(side)}, result")
    publish(side, kind, tasks + 800)
    databases[side].execute(f"VACUUM (ANALYZE) {table_of(side)}")
    with worker(side, concurrency) as progress:
        first = progress.wait_for(
            400
        )  # The sessions have started, and made their plans.
        cpu, began = server_cpu(), time.monotonic()
        done = progress.wait_for(400 + tasks) - first
        cpu, seconds = server_cpu() - cpu, time.monotonic() - began
        return cpu * 1e6 / done, done / seconds, len(sessions_of_worker(side))


def measure_start(side, queues):
    """Return the median milliseconds from a publish to its task, on an idle worker."""
    databases[side].execute(f"TRUNCATE {table_of(side)}")
    with worker(side, 16, queues) as progress:
        for number in range(100):
            publish(side, "empty", 1, QUEUES[number % queues])
            progress.wait_for(number + 1)
            time.sleep(0.02 + number % 7 / 300)
        return median(progress.waits[20:100])


def print_row(*cells):
    print("| " + " | ".join(map(str, cells)) + " |")


def print_head(*cells):
    print()
    print_row(*cells)
    print_row("---", *["---:"] * (len(cells) - 1))


def print_ratios(title, rounds, index):
    """Print each side's median, and the median of its ratios to the first side."""
    cells = [round(median(each[0][index] for each in rounds))]
    for side in range(1, len(SIDES)):
        value = median(each[side][index] for each in rounds)
        ratio = median(each[side][index] / each[0][index] for each in rounds)
        cells.append(f"{value:.0f} ({ratio:.2f})")
    print_row(title, *cells)


def compare():
    print_head("task, concurrency", *SIDES.values())
    for case in [
        ("empty", 16, 3000),
        ("empty", 200, 6000),
        ("insert", 16, 1000),
        ("sleep", 200, 2400),
    ]:
        rounds = [[measure_burst(side, *case) for side in SIDES] for _ in range(ROUNDS)]
        title = "{}, {}".format(*case)
        print_ratios(f"{title}: server's CPU in µs", rounds, 0)
        print_ratios(f"{title}: tasks per second", rounds, 1)
        most = [max(each[2] for each in side) for side in zip(*rounds)]
        print_row(f"{title}: connections", *most)
    print_head("median time to start in ms", "one queue", "ten queues", "ratio")
    for side in "extension", "plain":
        one, ten = measure_start(side, 1), measure_start(side, 10)
        print_row(side, f"{one:.1f}", f"{ten:.1f}", f"{ten / one:.2f}")


def steady_minute(workers):
    """Publish 200 tasks per second to each side for a minute.  Yield a cell for each."""
    before = {
        side: (cpu_of(sessions_of_worker(side)), progress.done.value)
        for side, progress in workers.items()
    }
    began = time.monotonic()
    for tick in range(1200):
        time.sleep(max(0, began + tick / 20 - time.monotonic()))
        for side in workers:
            publish(side, "empty", 10)
    for side, (cpu, done) in before.items():
        waits = workers[side].waits[done : workers[side].done.value]
        per_task = (cpu_of(sessions_of_worker(side)) - cpu) * 1e6 / len(waits)
        yield f"{len(waits) / 60:.0f}/s, {per_task:.0f} µs, {quantiles(waits, n=100)[-1]:.0f} ms"


def steady():
    """Run three sides in parallel, with a snapshot during the third and fourth minute."""
    sides = "pgqueuer", "extension_history", "plain_history"
    print(
        "the rate, the CPU of the worker's sessions per task, and the 99th percentile of the wait"
    )
    print_head("minute", *map(SIDES.get, sides))
    with ExitStack() as stack:
        workers = {side: stack.enter_context(worker(side, 16)) for side in sides}
        for minute in 1, 2:
            print_row(minute, *steady_minute(workers))
        with ExitStack() as snapshots:
            for side in sides:
                reader = snapshots.enter_context(psycopg.connect(dbname=side))
                reader.execute(
                    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT"
                )
            for minute in 3, 4:
                print_row(f"{minute}, old snapshot", *steady_minute(workers))
        print_row(5, *steady_minute(workers))


databases = {side: install(side) for side in SIDES}
if "steady" in sys.argv:
    steady()
else:
    compare()
