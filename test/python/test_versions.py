"""A database whose schema has another version than the package."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from conftest import PATIENCE

import pg_ruststream
from pg_ruststream import VersionMismatch
from pg_ruststream.api import versions
from pg_ruststream.worker import heartbeat

OLDER, NEWER = "0.3", "0.100"
UPDATE_PACKAGE = f"update the package pg_ruststream to {NEWER}"
UPDATE_SCHEMA = {"extension": "ALTER EXTENSION ruststream UPDATE", "plain": "run apply"}


@pytest.fixture
def set_version(db):
    """Provide a function that changes the version that the schema reports."""
    with psycopg.connect(dbname=db.connection.info.dbname, autocommit=True) as admin:

        def change(version):
            admin.execute(
                "CREATE OR REPLACE FUNCTION ruststream.version() RETURNS text"
                f" LANGUAGE sql STABLE AS $$ SELECT '{version}'::text $$"
            )

        yield change
        change(versions.packaged())


def await_running_claims(db):
    """Wait for the claims that have the old version, as a real update does."""
    [now] = db.column("SELECT clock_timestamp()::text")
    db.until(
        f"count(*) = 0 FROM pg_stat_activity WHERE xact_start < '{now}'"
        " AND datname = current_database() AND query ~ 'ruststream.claim'"
    )


@pytest.fixture
def insert(db, url):
    """Provide an applied task that inserts its argument into the table done."""

    @pg_ruststream.task
    def task(connection, n):
        connection.execute("INSERT INTO done VALUES (%s)", [n])

    pg_ruststream.apply(url)
    return task


def test_the_remedy_for_pg_tle(db, edition, set_version):
    set_version(OLDER)
    [(version, _, is_plain)] = db.connection.execute(versions.INSTALLED)
    assert is_plain == (edition == "plain")
    with pytest.raises(VersionMismatch, match="update_path.*set_default_version"):
        versions.Installed(version, is_extension=True, is_plain=True).check()


@pytest.mark.parametrize("version", [OLDER, NEWER])
def test_only_enqueue_accepts_another_version(
    db, url, edition, insert, set_version, version
):
    remedy = UPDATE_PACKAGE if version == NEWER else UPDATE_SCHEMA[edition]
    set_version(version)
    insert.enqueue(db.connection, 1)
    with pytest.raises(VersionMismatch, match=remedy):
        pg_ruststream.Worker(url).run()
    with pytest.raises(VersionMismatch, match=remedy):
        pg_ruststream.run_pending(db.connection)
    assert db.tasks("attempt", "processed_at IS NULL") == [1]


@pytest.mark.long
def test_apply_updates_only_an_older_plain_edition(db, url, edition, set_version):
    set_version(NEWER)
    with pytest.raises(VersionMismatch, match=UPDATE_PACKAGE):
        pg_ruststream.apply(url)
    set_version(OLDER)
    if edition == "extension":
        with pytest.raises(VersionMismatch, match=UPDATE_SCHEMA[edition]):
            pg_ruststream.apply(url)
    else:
        pg_ruststream.apply(url)
        assert db.column("SELECT ruststream.version()") == [versions.packaged()]


@pytest.mark.long
@pytest.mark.parametrize("command", ["apply json", "work json", "status", "cancel 1"])
def test_a_command_names_the_remedy(url, set_version, command):
    set_version(NEWER)
    words = [sys.executable, "-m", "pg_ruststream", *command.split(), "--database", url]
    result = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE)
    assert result.returncode == 1
    assert UPDATE_PACKAGE in result.stderr and "Traceback" not in result.stderr


@pytest.mark.long
def test_autogenerate_refuses_another_version(edition, set_version):
    from sqlalchemy import MetaData, Table, create_engine

    from pg_ruststream.alembic import filters

    set_version(NEWER)
    engine = create_engine(f"postgresql+psycopg://app@/python_{edition}")
    with engine.connect() as connection, pytest.raises(VersionMismatch):
        include = filters(connection)["include_object"]
        include(Table("t", MetaData()), "t", "table", True, None)
    engine.dispose()


@pytest.mark.long
@pytest.mark.both_editions
@pytest.mark.parametrize("noticed_by", ["claim", "heartbeat"])
def test_a_running_worker_stops_after_an_update(
    db, url, insert, set_version, monkeypatch, noticed_by
):
    monkeypatch.setattr(heartbeat, "INTERVAL", 3600 if noticed_by == "claim" else 0.1)
    worker = pg_ruststream.Worker(url)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(worker.run)
        try:
            insert.enqueue(db.connection, 1)
            db.until(db.done)
            set_version(NEWER)
            if noticed_by == "claim":
                await_running_claims(db)
                insert.enqueue(db.connection, 2)
            with pytest.raises(VersionMismatch, match=UPDATE_PACKAGE):
                running.result(PATIENCE)
        finally:
            worker.stop()
    assert db.done() == [1]
    assert db.tasks("attempt", "processed_at IS NULL") == [1] * (noticed_by == "claim")


@pytest.mark.long
def test_an_embedded_worker_waits_for_the_update(db, url, insert, set_version, caplog):
    async def application():
        async with pg_ruststream.Worker(url):
            insert.enqueue(db.connection, 1)
            await asyncio.to_thread(db.until, lambda: "this package" in caplog.text)
            assert db.done() == []
            set_version(versions.packaged())
            await asyncio.to_thread(db.until, db.done)
            set_version(NEWER)
            await asyncio.to_thread(await_running_claims, db)
            insert.enqueue(db.connection, 2)
            await asyncio.to_thread(db.until, lambda: "has stopped" in caplog.text)

    set_version(OLDER)
    asyncio.run(application())
    assert db.done() == [1]
