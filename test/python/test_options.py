"""apply and the declared options: it passes or resets those that it can name, and keeps the others."""

import subprocess
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest

from pg_ruststream import apply, cron, queue, retention, task
from pg_ruststream.api import definitions

TOP = Path(__file__).parents[2]
TUNE = TOP / "test/t/languages/tune.sql"


def test_the_types_follow_the_declaration():
    command = "awk -f options.awk -f python/settings.awk options.txt".split()
    generated = subprocess.check_output(command, cwd=TOP / "src", text=True)
    stored = (TOP / "src/python/pg_ruststream/api/settings.py").read_text()
    assert stored == generated, 'run "make options"'


def settings_of(db, name):
    query = "SELECT to_jsonb(s) FROM ruststream.subscriptions AS s WHERE name = %s"
    return db.execute(query, [name]).fetchone()[0]


def tunings(db, name):
    """Change all options that the subscription can have, in rounds.  Yield each round's values."""
    db.execute(TUNE.read_text())
    done = []
    while rows := db.execute("SELECT tune(%s, %s)", [name, done]).fetchall():
        stored = settings_of(db, name)
        done += [option for (option,) in rows]
        yield {option: stored[option] for (option,) in rows}


@pytest.mark.long
def test_a_queue_takes_or_keeps_each_option(db):
    queue()
    apply(db.connection)
    initial = settings_of(db, "default")
    all_kept = set()
    for tuned in tunings(db, "default"):
        kept = {}
        for option, value in tuned.items():
            try:
                queue(**{option: value})
            except TypeError:
                kept[option] = value
        defined = definitions.queues.pop("default")
        queue()
        apply(db.connection)
        assert settings_of(db, "default") == initial | kept

        queue(**defined)
        apply(db.connection)
        assert settings_of(db, "default") == initial | tuned
        definitions.queues.clear()
        all_kept |= kept.keys()
    assert all_kept == {"group_name", "dead_letter", "max_commit_wait"}


@pytest.mark.long
def test_a_schedule_keeps_each_option_that_python_does_not_set(db):
    cron("0 3 1 6 *", name="cron")(print)
    report = task(name="report")(lambda: None)

    def define():
        apply(db.connection)
        report.schedule(db.connection, "made", "0 3 1 6 *")

    define()
    for name in "cron", "made":
        initial = settings_of(db, name)
        own = {option: initial[option] for option in ("transactional", "max_wait")}
        seen = set()
        for tuned in tunings(db, name):
            define()
            assert settings_of(db, name) == initial | tuned | own
            seen |= tuned.keys()
        assert seen >= {"workers", "poll_interval", "timeout", "max_wait"}

    db.execute("""SELECT ruststream.schedule(name, schedule, handler, catch_up => true)
        FROM ruststream.schedules""")
    define()
    assert db.column("SELECT name FROM ruststream.schedules WHERE catch_up") == ["made"]


@pytest.mark.long
def test_a_retention_keeps_the_other_settings_of_the_table(db):
    queue()
    apply(db.connection)
    [attach] = db.column("SELECT ruststream.definitions() LIMIT 1")
    further = ", isolation => 'read committed', cascade => true);"
    db.execute(attach.replace(");", further))
    before = settings_of(db, "default")["queue_settings"]
    assert before["isolation"] == "read committed"
    retention(60)
    apply(db.connection)
    after = settings_of(db, "default")["queue_settings"]
    assert after == before | {"retention": "00:01:00"}


@pytest.mark.long
def test_a_queue_checks_names_early_and_values_in_apply(db):
    with pytest.raises(TypeError, match="no setting leese: use .* lease, "):
        queue(leese="1 s")
    queue(max_wait=timedelta(days=2, milliseconds=1500))
    apply(db.connection)
    assert settings_of(db, "default")["max_wait"] == "2 days 00:00:01.5"
    queue(backoff="random")
    with pytest.raises(psycopg.Error, match='backoff cannot be "random"'):
        apply(db.connection)
