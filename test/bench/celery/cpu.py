"""The measurements of test/bench/celery/cpu.  Only one worker has tasks at a time."""

import os
import sys
from pathlib import Path
from statistics import median

import psutil
import psycopg
import work
from programs import running, wait_until, worker

# The speed of a shared machine changes within seconds, so a round has several short turns.
ROUNDS, TURNS, TASKS = (1, 3, 100) if "--quick" in sys.argv else (5, 3, 250)

DJANGO = {"DJANGO_SETTINGS_MODULE": "ours_settings"}

# For each kind of task: the code that enqueues one, its worker, and that worker's variables.
KINDS = {
    "one INSERT": (
        "import ours, django.db; ours.insert.enqueue(django.db.connection)",
        "pg_ruststream work ours --quiet",
        {},
    ),
    "Django's ORM": (
        "import shop.tasks; shop.tasks.create.enqueue()",
        "django ruststream_worker --quiet",
        DJANGO,
    ),
}

UNFINISHED = "ruststream_tasks.task WHERE processed_at IS NULL"


def cpu_seconds(root):
    """Return the CPU time of a process and its descendants, also of those that have exited."""
    while True:
        try:
            family = [root, *root.children(recursive=True)]
            return sum(sum(each.cpu_times()[:4]) for each in family)
        except psutil.NoSuchProcess:
            continue  # Its time has moved to its parent.


class Side:
    """The server and the package of one commit, with a database for an edition."""

    def __init__(self, edition, data, *package):
        lines = Path(data, "postmaster.pid").read_text().splitlines()
        self.server, port = psutil.Process(int(lines[0])), lines[3]
        self.environment = {
            "PGPORT": port,
            "PGDATABASE": edition,
            "PYTHONPATH": os.pathsep.join([*package, sys.path[0]]),
        }
        with psycopg.connect(port=port, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {edition}")
        self.sql = psycopg.connect(port=port, dbname=edition, autocommit=True).execute
        if edition == "extension":
            self.sql("CREATE EXTENSION ruststream")
        self.manage("migrate", "--run-syncdb")

    def manage(self, *arguments):
        command = [sys.executable, "-m", "django", *arguments]
        with running(command, **self.environment, **DJANGO) as process:
            assert process.wait() == 0

    def worker(self, kind):
        """Put a task of this kind into the table "original", and return its worker."""
        code, command, variables = KINDS[kind]
        self.manage("shell", "-c", code)
        self.sql(
            f"""DROP TABLE IF EXISTS original;
            CREATE TABLE original AS SELECT * FROM {UNFINISHED};
            TRUNCATE ruststream_tasks.task, result"""
        )
        return worker(command, **self.environment, **variables)

    def measure(self, process):
        """Let a worker run copies of the original.  Return the microseconds per task."""
        goal = work.reported() + TASKS
        before = cpu_seconds(process) + cpu_seconds(self.server)
        self.sql(
            f"""INSERT INTO ruststream_tasks.task (group_name, payload)
            SELECT group_name, payload FROM original, generate_series(1, {TASKS})"""
        )
        wait_until(lambda: work.reported() >= goal)
        wait_until(lambda: not self.sql(f"SELECT FROM {UNFINISHED}").rowcount)
        assert work.reported() == goal, "a task was repeated"
        return (cpu_seconds(process) + cpu_seconds(self.server) - before) / TASKS * 1e6


def measure_rounds(now, earlier, kind):
    """Yield the times of both sides for each round."""
    with now.worker(kind) as new, earlier.worker(kind) as old:
        # The first turn starts the processes and connections.
        now.measure(new)
        earlier.measure(old)
        for _ in range(ROUNDS):
            turns = [(now.measure(new), earlier.measure(old)) for _ in range(TURNS)]
            yield [sum(times) / TURNS for times in zip(*turns)]


def main():
    print(f"| CPU per task in µs | now | at {sys.argv[1]} | ratio | range |")
    print("| --- |" + " ---: |" * 4)
    for edition in "extension", "plain":
        now = Side(edition, "data")
        earlier = Side(edition, "earlier_data", os.path.abspath("earlier_package"))
        for kind in KINDS:
            rounds = list(measure_rounds(now, earlier, kind))
            new, old = map(median, zip(*rounds))
            ratios = [first / second for first, second in rounds]
            print(
                f"| {edition}, {kind} | {new:.0f} | {old:.0f} | {median(ratios):.2f}"
                f" | {min(ratios):.2f} to {max(ratios):.2f} |"
            )


main()
