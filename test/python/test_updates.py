"""An update of ruststream under an application.  python_updates.pl installs the old packages."""

import os
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from conftest import PATIENCE, Database

RELEASES = sorted(Path(os.environ["RUSTSTREAM_TEST_RELEASES"]).iterdir())
URL = "postgresql://app@/updated"
APPLY = "-m", "pg_ruststream", "apply", "updated_app"
DRAIN = "-m", "pg_ruststream", "work", "updated_app", "--drain"
SCHEDULE = """
import os, sys, psycopg, updated_app
name, n = sys.argv[1:]
with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
    updated_app.insert.schedule(
        connection, name, "0 3 1 1 *", args=[int(n)], time_zone="Asia/Tokyo")
"""

pytestmark = pytest.mark.long
each_release = pytest.mark.parametrize("old", RELEASES, ids=lambda path: path.name)


def python(package, *arguments, fails=False):
    """Run Python with the package in a directory, or with the current one for None."""
    path = os.pathsep.join(map(str, filter(None, [package, Path(__file__).parent])))
    result = subprocess.run(
        [sys.executable, *arguments],
        env=os.environ | {"PYTHONPATH": path, "DATABASE_URL": URL},
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE,
    )
    assert bool(result.returncode) == fails, result.stderr
    return result.stderr


@pytest.fixture
def fresh():
    """Provide a new database without ruststream."""
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        if not admin.execute("SELECT to_regrole('app')").fetchone()[0]:
            admin.execute("CREATE ROLE app LOGIN")
        admin.execute("DROP DATABASE IF EXISTS updated (FORCE)")
        admin.execute("CREATE DATABASE updated OWNER app")
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute("CREATE TABLE done (n int)")
        yield Database(connection)


def fill(old):
    """Let an old package store its functions, a cron, a schedule and six tasks."""
    python(old, *APPLY)
    python(old, "-c", SCHEDULE, "before", "-2")
    python(old, "-m", "updated_app", "0")


def deliver(db, schedules, tasks):
    """Run each schedule once, and check that the current worker delivers everything."""

    def drain():
        python(None, *DRAIN)
        query = (
            "SELECT count(*) FROM ruststream.schedule_runs WHERE result = 'succeeded'"
        )
        return db.column(query) == [schedules] and len(db.done()) >= schedules + tasks

    db.execute("SELECT ruststream.run_now(name) FROM ruststream.schedules")
    db.until(drain)
    assert db.done() == list(range(-schedules, tasks))
    assert db.failures() == []


@each_release
def test_both_packages_enqueue_before_and_after_the_plain_script(fresh, old):
    fill(old)
    python(None, "-m", "updated_app", "6")
    assert "run apply" in python(None, *DRAIN, fails=True)

    # Unlike apply, the script keeps the functions that the old package has stored.
    fresh.execute(Path(os.environ["RUSTSTREAM_TEST_PLAIN"]).read_text())
    python(old, "-m", "updated_app", "12")
    python(old, "-c", SCHEDULE, "after", "-3")
    deliver(fresh, schedules=3, tasks=18)
    query = "SELECT time_zone FROM ruststream.schedules WHERE name = 'after'"
    assert fresh.column(query) == ["Asia/Tokyo"]


@each_release
def test_apply_updates_the_plain_edition(fresh, old):
    fill(old)
    python(None, *APPLY)
    python(old, "-m", "updated_app", "6")
    deliver(fresh, schedules=2, tasks=12)


def test_apply_replaces_another_build_unless_its_revision_is_higher(fresh):
    def build_after_apply(build):
        fresh.execute(
            "CREATE OR REPLACE FUNCTION ruststream_internal.build() RETURNS text"
            f" LANGUAGE sql AS $$ SELECT '{build}' $$"
        )
        python(None, *APPLY)
        return fresh.column("SELECT ruststream_internal.build()")

    fill(None)
    fresh.execute("DROP FUNCTION ruststream.exchange, ruststream_internal.build")
    python(None, *APPLY)
    assert fresh.column("SELECT to_regproc('ruststream.exchange') IS NULL") == [False]
    [own] = fresh.column("SELECT ruststream_internal.build()")
    assert build_after_apply(own.split()[0] + " abc") == [own]
    assert build_after_apply("1000 abc") == ["1000 abc"]
    deliver(fresh, schedules=2, tasks=6)


@each_release
def test_both_packages_enqueue_before_and_after_alter_extension(fresh, old):
    with psycopg.connect(dbname="updated", autocommit=True) as admin:
        admin.execute("CREATE EXTENSION ruststream")
        fill(old)

        # Imitate the time between the restart and ALTER EXTENSION.
        change = "UPDATE pg_extension SET extversion = %s WHERE extname = 'ruststream'"
        admin.execute(change, ["0.3"])
        python(old, "-m", "updated_app", "6")
        python(None, "-m", "updated_app", "12")
        admin.execute(change, fresh.column("SELECT ruststream.version()"))
    deliver(fresh, schedules=2, tasks=18)
