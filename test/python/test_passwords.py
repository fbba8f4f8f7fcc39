"""A worker survives a rotated password.  test_children_django.py has Django's case."""

import psycopg
import pytest
import test_children

import pg_ruststream

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("edition", ["extension"], indirect=True),
]

app = test_children.app  # a fixture


@pytest.fixture
def deliver(db):
    """Provide a function that enqueues a task, and waits for the task's commit."""

    @pg_ruststream.task
    def nothing(connection):
        pass

    def deliver():
        nothing.enqueue(db.connection)
        db.until(lambda: not db.groups())
        assert db.failures() == []

    return deliver


@pytest.fixture
def translated(db):
    """Let the server write German, if it has translations.  PythonTest.pm sets LANGUAGE."""

    def change(value):
        def has_arrived():
            with psycopg.connect(dbname="postgres") as new:
                return new.execute("SHOW lc_messages").fetchall() == [(value,)]

        with psycopg.connect(dbname="postgres", autocommit=True) as admin:
            admin.execute(f"ALTER SYSTEM SET lc_messages = '{value}'")
            admin.execute("SELECT pg_reload_conf()")
        db.until(has_arrived)

    change("C.UTF-8")
    yield
    change("C")


def test_the_password_file(url, work, rotating, deliver, tmp_path):
    file = tmp_path / "pgpass"
    file.touch(0o600)
    file.write_text("*:*:*:*:first")
    # The session's encoding is not that of the password.
    work(
        f"{url} user=rotating options=-crole=app passfile={file} client_encoding=EUC_JP"
    )
    deliver()

    rotating.change("s€cond")
    file.write_text("*:*:*:*:s€cond", "utf-8")
    rotating.disconnect()
    deliver()

    file.write_text("")
    rotating.disconnect()
    deliver()


def test_a_new_child_gets_the_last_password(db, app, rotating, tmp_path):
    app.define("@task\ndef nothing(connection, n): pass")
    file = tmp_path / "pgpass"
    file.touch(0o600)
    file.write_text("*:*:*:*:first")
    app.url += f" user=rotating options=-crole=app passfile={file}"
    app.work()
    app.until_log("serving")

    file.write_text("")
    app.enqueue("nothing", 1)
    db.until(test_children.EMPTY)
    assert db.failures() == []


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize("is_english", [False, True])
def test_a_refused_password_closes_no_other_connection(
    db, app, rotating, request, has_engine, is_english
):
    if not is_english:
        request.getfixturevalue("translated")
    app.define("""
        from sqlalchemy import create_engine
        url = "postgresql+psycopg://rotating:first@/python_extension"
        engine = create_engine(url + "?options=-crole%3Dapp")

        @task
        def step(connection, n):
            note(os.getpid())
            gate()
        """)
    app.url += " user=rotating password=first options=-crole=app"
    app.enqueue("step", 1)
    app.work("--concurrency", "2", *["--engine", "app:engine"] * has_engine)
    [connected] = app.until_notes(1)

    rotating.change("second")
    app.enqueue("step", 2, 3)
    app.until_log("a task waits for a connection")
    app.open()
    assert app.until_notes(2) == [connected, connected]


def test_the_event_of_an_engine(db, work, rotating, deliver):
    from sqlalchemy import create_engine, event

    name = db.connection.info.dbname
    engine = create_engine(
        f"postgresql+psycopg://rotating@/{name}?options=-crole%3Dapp"
    )
    secret = {"password": "first"}

    @event.listens_for(engine, "do_connect")
    def add_password(dialect, record, arguments, parameters):
        parameters.update(secret)

    work(engine)
    deliver()

    rotating.change("second")
    secret["password"] = "second"
    rotating.disconnect()
    deliver()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_the_event_of_an_async_engine(db, translated, work, rotating, driver):
    from sqlalchemy import event
    from sqlalchemy.ext.asyncio import create_async_engine

    @pg_ruststream.task
    async def nothing(session):
        pass

    rotating.admin.execute("ALTER ROLE rotating SET role = app")
    name = db.connection.info.dbname
    engine = create_async_engine(f"postgresql+{driver}://rotating@/{name}")
    secret = {"password": "first"}

    @event.listens_for(engine.sync_engine, "do_connect")
    def add_password(dialect, record, arguments, parameters):
        parameters.update(secret)

    work(engine)
    for password in "second", "third":
        nothing.enqueue(db.connection)
        db.until(lambda: not db.groups())
        rotating.change(password)
        secret["password"] = password
        rotating.disconnect()
    assert db.failures() == []
