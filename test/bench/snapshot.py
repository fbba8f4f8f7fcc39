"""Measure one case of test/bench/snapshot in an empty database, and print its cells."""

import multiprocessing
import sys
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

import psycopg
from psycopg.sql import quote
from server import server_cpu

import pg_ruststream

RATE = 100
ROUND = 3  # the tasks of a typical claim at that rate
CLAIMS = 100  # that count for the mean of the buffers
BACKLOG = 30  # the tasks that wait during those claims
TASK_TABLE = "ruststream_tasks.task"
TASK_SUBSCRIPTION = "default"
PAYLOAD = '{"task": "empty", "args": [], "kwargs": {}}'

SQL_HANDLER = """
SELECT ruststream.create_queue('job');
CREATE SEQUENCE done;
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE plpgsql
AS $$ BEGIN PERFORM nextval('done'); END $$;
SELECT ruststream.subscribe('job', 'job', 'handle')"""

ROW_LOCKS = """
SELECT ruststream.create_queue('job', groups => true);
SELECT ruststream.subscribe('job', 'job', NULL, group_name => 'default')"""

FIFO = """
SELECT ruststream.create_queue('job', form => 'lease', groups => true, fifo => true);
SELECT ruststream.subscribe('job', 'job', NULL, group_name => '*', on_error => 'retry')"""

TRIGGER = """
SELECT ruststream.create_queue('job', form => 'lease', groups => true);
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER keep BEFORE INSERT OR UPDATE ON job FOR EACH ROW EXECUTE FUNCTION keep();
SELECT ruststream.subscribe('job', 'job', NULL, group_name => 'default')"""

PARTITIONED = """
CREATE TABLE job (
    id bigint GENERATED ALWAYS AS IDENTITY,
    tenant int DEFAULT floor(random() * 4),
    group_name text NOT NULL,
    priority int NOT NULL DEFAULT 0,
    retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
    published_at timestamptz DEFAULT clock_timestamp(),
    attempt int NOT NULL DEFAULT 1,
    locked_until timestamptz, processed_at timestamptz, outcome text, payload jsonb,
    PRIMARY KEY (id, tenant)
) PARTITION BY LIST (tenant);
CREATE TABLE job_0 PARTITION OF job FOR VALUES IN (0);
CREATE TABLE job_1 PARTITION OF job FOR VALUES IN (1);
CREATE TABLE job_2 PARTITION OF job FOR VALUES IN (2);
CREATE TABLE job_3 PARTITION OF job FOR VALUES IN (3);
CREATE INDEX ON job (group_name, priority, retry_after, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('job', 'id', group_column => 'group_name',
    priority_column => 'priority',
    retry_after_column => 'retry_after', published_at_column => 'published_at',
    attempt_column => 'attempt', locked_until_column => 'locked_until',
    processed_at_column => 'processed_at', outcome_column => 'outcome',
    payload_column => 'payload');
SELECT ruststream.subscribe('job', 'job', NULL, group_name => 'default')"""

BUFFERS = """
SELECT blks_hit + blks_read FROM pg_stat_database WHERE datname = current_database()"""

# The claim has its own node of the plan, whose buffers exclude the ack.
EXPLAIN_CLAIM = """
EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON)
WITH claimed AS MATERIALIZED (SELECT id, lease FROM ruststream.claim(%(name)s))
SELECT ruststream.settle(%(name)s, id, ruststream.ack(), lease) FROM claimed"""


@dataclass
class Case:
    create_job: str = ""  # SQL for a queue "job", which replaces TASK_TABLE
    has_snapshot: bool = True
    has_leases: bool = True
    # If false, the server runs the handler, and the queue has no groups.
    is_python: bool = True
    keys: int = 0
    fifo_groups: int = 0


CASES = {
    "none": Case(has_snapshot=False),
    "old": Case(),
    "sql-none": Case(
        SQL_HANDLER, has_snapshot=False, has_leases=False, is_python=False
    ),
    "sql": Case(SQL_HANDLER, has_leases=False, is_python=False),
    "hot-keys": Case(keys=3),
    "row-locks": Case(ROW_LOCKS, has_leases=False),
    "fifo": Case(FIFO, fifo_groups=100),
    "trigger": Case(TRIGGER),
    "partitioned": Case(PARTITIONED),
}

processes = multiprocessing.get_context("fork")
# The worker counts in shared memory, so that watching costs the server nothing.
done = processes.Value("q")


async def handle(row=None):
    with done.get_lock():
        done.value += 1


def install(connection, case):
    """Create the case's queue.  Return a function that publishes the task of a number."""
    if not case.is_python:
        connection.execute(case.create_job)

        def publish(number):
            connection.execute("SELECT ruststream.publish('job', %s::jsonb)", [PAYLOAD])

    elif case.create_job:
        pg_ruststream.apply(connection)
        connection.execute(case.create_job)
        pg_ruststream.handler("job")(handle)

        def publish(number):
            group = str(number % case.fifo_groups) if case.fifo_groups else "default"
            query = "SELECT ruststream.publish('job', %s::jsonb, %s)"
            connection.execute(query, [PAYLOAD, group])

    else:
        task = pg_ruststream.task(name="empty")(handle)
        pg_ruststream.apply(connection)

        def publish(number):
            key = number % case.keys if case.keys else None
            task.using(partition_key=key).enqueue(connection)

    return publish


def add_ended_tasks(connection, case, tasks):
    """Write the row versions that these tasks would have left, had they run until now.

    Write them in small rounds like a worker, so that a task's versions mostly share a
    page.  After three large statements, a search would change the page for each version.
    """
    table = "job" if case.create_job else TASK_TABLE
    due = f"now() - ({tasks} - n) * interval '1 s' / {RATE}"
    values = {
        "retry_after": due,
        "published_at": due,
        "payload": quote(PAYLOAD),
    }
    if case.fifo_groups:
        values["group_name"] = f"n % {case.fifo_groups}"
    elif case.is_python:
        values["group_name"] = "'default'"
    if case.keys:
        values["partition_key"] = f"n % {case.keys}"
    ack = "processed_at = retry_after, outcome = 'completed'"
    if case.has_leases:
        claim = "locked_until = retry_after + '30 s', attempt = 2"
        changes = [claim, f"{ack}, locked_until = NULL"]
    else:
        changes = [ack]
    updates = "".join(
        f"UPDATE {table} SET {each} WHERE id >= first_id;" for each in changes
    )
    connection.execute(f"""DO $$ BEGIN
            SET LOCAL enable_seqscan = off;
            SET LOCAL plan_cache_mode = force_generic_plan;
            FOR first_id IN 1 .. {tasks} BY {ROUND} LOOP
                INSERT INTO {table} ({", ".join(values)})
                SELECT {", ".join(values.values())}
                FROM generate_series(first_id, least(first_id + {ROUND} - 1, {tasks})) AS n;
                {updates}
            END LOOP;
            -- The plain edition leaves about one deleted row of counters per two tasks.
            IF NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'ruststream') THEN
                INSERT INTO ruststream_internal.counter (subscription_id, counts, since)
                SELECT s.id, jsonb_build_object('ack', 2), {due}
                FROM ruststream_internal.subscription AS s,
                    generate_series(1, {tasks}, 2) AS n;
                DELETE FROM ruststream_internal.counter WHERE counts ? 'ack';
            END IF;
        END $$""")
    connection.execute("VACUUM (ANALYZE)")


@contextmanager
def worker():
    """Run the worker in another process."""
    process = processes.Process(target=lambda: pg_ruststream.Worker("").run())
    process.start()
    try:
        yield
        assert process.is_alive(), "the worker has stopped"
    finally:
        process.kill()
        process.join()


@contextmanager
def filled_queue(connection, case, ended):
    """Create the queue and its finished tasks, and hold the snapshot.  Yield "publish"."""
    publish = install(connection, case)
    with psycopg.connect() as reader:
        if case.has_snapshot:
            reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT")
        add_ended_tasks(connection, case, ended)
        yield publish


def paced(count):
    """Yield the numbers of so many tasks, at RATE per second."""
    began = time.monotonic()
    for number in range(count):
        time.sleep(max(0, began + number / RATE - time.monotonic()))
        yield number


def read_totals(connection, case):
    if case.is_python:
        tasks = done.value
    else:
        (tasks,) = connection.execute("SELECT last_value FROM done").fetchone()
    (buffers,) = connection.execute(BUFFERS).fetchone()
    return server_cpu(), buffers, tasks, time.monotonic()


def measure_load(connection, case, ended, warm_up, seconds):
    """Return the CPU time and the buffers per task, and the rate of a worker."""
    with (
        filled_queue(connection, case, ended) as publish,
        worker() if case.is_python else nullcontext(),
    ):
        for number in paced(warm_up * RATE):
            publish(number)
        before = read_totals(connection, case)
        for number in paced(seconds * RATE):
            publish(number)
        after = read_totals(connection, case)
    cpu, buffers, tasks, elapsed = (last - first for first, last in zip(before, after))
    if not tasks:
        return "no task ran", "", "0"
    return (
        f"{1000 * cpu / tasks:.1f} ms",
        f"{buffers / tasks:.0f}",
        f"{tasks / elapsed:.0f}",
    )


def measure_claims(connection, case, ended):
    """Return the mean buffers of a claim of one task."""
    parameters = {"name": "job" if case.create_job else TASK_SUBSCRIPTION}
    buffers = []
    with filled_queue(connection, case, ended) as publish:
        for number in range(BACKLOG):
            publish(number)
        # The first half lets the session learn where the finished tasks are.
        for number in paced(2 * CLAIMS):
            publish(number)
            (plans,) = connection.execute(EXPLAIN_CLAIM, parameters).fetchone()
            claim = plans[0]["Plan"]["Plans"][0]
            assert claim["Actual Rows"] == 1, "the claim has found no task"
            buffers.append(claim["Shared Hit Blocks"] + claim["Shared Read Blocks"])
    return [f"{sum(buffers[CLAIMS:]) / CLAIMS:.0f}"]


def main():
    measure = {"load": measure_load, "claims": measure_claims}[sys.argv[1]]
    with psycopg.connect(autocommit=True) as connection:
        cells = measure(connection, CASES[sys.argv[2]], *map(int, sys.argv[3:]))
    print(*cells, sep="|")


main()
