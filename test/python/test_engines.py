"""Workers on SQLAlchemy's engines: async sessions, the limit on connections, FastAPI."""

import asyncio
import re
import runpy
import threading
from pathlib import Path

import pytest

import pg_ruststream
from pg_ruststream.__main__ import main

pytestmark = pytest.mark.long

ASYNC = ["AsyncSession-psycopg", "AsyncSession-asyncpg"]
async_engines = pytest.mark.parametrize("stack", ASYNC, indirect=True)
engines = pytest.mark.parametrize("stack", ["Session-psycopg", *ASYNC], indirect=True)
one_edition = pytest.mark.parametrize("edition", ["extension"], indirect=True)

ENDED = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"
SESSIONS = """FROM pg_stat_activity WHERE datname = current_database()
    AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""


@pytest.fixture
def insert(db):
    """Provide a task that uses savepoints, leaves a row unflushed, and fails once."""
    from sqlalchemy import Column, Integer
    from sqlalchemy.orm import declarative_base

    class Done(declarative_base()):
        __tablename__ = "done"
        n = Column(Integer, primary_key=True, autoincrement=False)

    pg_ruststream.queue(retry_delay="1 ms")

    @pg_ruststream.task
    async def insert(session, n):
        session.add(first := Done(n=n))
        await session.commit()
        assert first.n == n
        session.add(Done(n=-1))
        await session.flush()
        await session.rollback()
        session.add(Done(n=n + 1))
        assert pg_ruststream.delivery().attempt == 2, "100% :first $1"

    return insert


@async_engines
@pytest.mark.both_editions
def test_a_session_commits_only_with_the_ack(db, stack, insert, work):
    work(stack.database())
    insert.enqueue(db.connection, 1)
    db.until(ENDED)
    assert db.done() == [1, 2]
    assert ["100% :first $1" in message for message in db.failures()] == [True]


@async_engines
def test_run_pending(db, url, stack, insert):
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession

    async def test(engine):
        async with AsyncSession(engine) as session:
            await insert.enqueue_async(session, 1)
            assert await pg_ruststream.run_pending_async(session) == 1
            assert sorted(await session.scalars(text("TABLE done"))) == [1, 2]
        await engine.dispose()

    pg_ruststream.apply(url)
    asyncio.run(test(stack.database()))
    assert db.done() == []


@async_engines
def test_a_queue_with_row_locks(db, stack, work):
    from sqlalchemy import text

    db.execute(
        "CREATE TABLE job (id int PRIMARY KEY); INSERT INTO job VALUES (1);"
        " SELECT ruststream.attach_queue('job', 'id', delete_finished => true);"
        " SELECT ruststream.subscribe('job', 'job', NULL, retry_delay => '1 ms')"
    )
    divisors = [1, 0]

    @pg_ruststream.handler("job")
    async def handle(session, row):
        await session.execute(text("INSERT INTO done VALUES (1)"))
        await session.commit()
        await session.execute(text(f"SELECT 1 / {divisors.pop()}"))

    work(stack.database())
    db.until("NOT EXISTS (TABLE job)")
    assert (db.done(), db.failures("sqlstate")) == ([1], ["22012"])


@engines
@pytest.mark.both_editions
def test_a_refused_ack_undoes_the_writes(db, stack, work):
    steal = "UPDATE ruststream_tasks.task SET locked_until = now() + '1 h' WHERE id = 1"
    insert = stack.inserter(lambda: db.execute(steal))
    work(stack.database(), concurrency=1)
    for n in 1, 2:
        insert.enqueue(db.connection, n)
    db.until(db.done)
    assert db.done() == [2]


@one_edition
@async_engines
def test_misbehaving_tasks_leave_nothing(db, stack, work):
    from sqlalchemy import text

    @pg_ruststream.task(max_attempts=1)
    async def misbehave(session, how):
        await session.execute(text("INSERT INTO done VALUES (-1)"))
        if how.islower():
            await getattr(await session.connection(), how)()
        else:
            await session.execute(text(how))

    # On a busy machine, the other ways could exceed a timeout too.
    limited = pg_ruststream.task(name="limited", max_attempts=1, timeout=1)
    hang = limited(misbehave.function)
    insert = stack.inserter()
    work(stack.database(), concurrency=1)
    ways = "commit", "rollback", "COMMIT", "ROLLBACK", "SELECT pg_sleep(60)"
    for how in *ways, "SELECT pg_terminate_backend(pg_backend_pid())", "SELECT 1 / 0":
        (hang if "pg_sleep" in how else misbehave).enqueue(db.connection, how)
    insert.enqueue(db.connection, 1)
    db.until(ENDED)
    assert db.done() == [1]
    reasons = [message.split(":")[0] for message in db.failures()]
    assert (reasons.count("TransactionEnded"), reasons.count("TimeoutError")) == (4, 1)


@one_edition
@pytest.mark.parametrize("stack", ["Session-psycopg"], indirect=True)
def test_a_thread_that_hangs_frees_its_place_in_the_pool(db, stack, work):
    gate = threading.Event()
    has_session = threading.Event()

    @pg_ruststream.task(timeout=0.2, max_attempts=1)
    def hang(session):
        has_session.set()
        gate.wait()

    insert = stack.inserter()
    work(stack.database(pool_size=1, max_overflow=0), concurrency=2, pool_size=1)
    hang.enqueue(db.connection)
    db.until(has_session.is_set)
    insert.enqueue(db.connection, 1)
    try:
        db.until(db.done)
    finally:
        gate.set()


@one_edition
@engines
@pytest.mark.parametrize("ours, theirs", [(1, 5), (5, 1)])
def test_tasks_wait_for_the_smaller_pool(db, stack, work, ours, theirs):
    counts = []

    def inside():
        # Keep the connection for longer than the engine's timeout.
        db.until(
            f"EXISTS (SELECT {SESSIONS} AND state = 'idle in transaction'"
            " AND state_change < now() - interval '50 ms')"
        )
        # The session of apply may still be exiting.
        sessions = f"{SESSIONS} AND application_name <> 'apply'"
        counts.extend(db.column(f"SELECT count(*) {sessions}"))

    insert = stack.inserter(inside, before=threading.Barrier(5, timeout=20).wait)
    engine = stack.database(pool_size=theirs, max_overflow=0, pool_timeout=0.02)
    work(engine, concurrency=5, pool_size=ours)
    for n in range(5):
        insert.enqueue(db.connection, n)
    db.until(lambda: len(db.done()) == 5 or db.failures())
    assert db.failures() == []
    assert max(counts) <= 1 + 2  # The dispatcher and the waiter have one each.


@one_edition
@engines
def test_tasks_whose_own_sessions_fill_the_pool(db, stack, work):
    engine = stack.database(pool_size=3, max_overflow=0, pool_timeout=3600)
    insert = stack.inserter(before=threading.Barrier(3, timeout=20).wait)

    def hold(n):
        with engine.connect():
            insert(n)

    async def hold_async(n):
        async with engine.connect():
            await insert(n)

    task = pg_ruststream.task(hold_async if stack.is_async else hold)
    work(engine, concurrency=3, pool_size=1)
    task.enqueue_many(db.connection, [(n,) for n in range(6)])
    db.until(ENDED)
    assert (db.done(), db.failures()) == (list(range(6)), [])


@one_edition
@async_engines
def test_a_read_before_begin_gets_no_stale_connection(db, stack, work):
    from sqlalchemy import text

    engine, pids = stack.database(), []

    @pg_ruststream.task
    async def read():
        async with engine.connect() as connection:
            pids.append(await connection.scalar(text("SELECT pg_backend_pid()")))

    work(engine)
    for _ in range(2):
        read.enqueue(db.connection)
        db.until(ENDED)
        db.execute("SELECT pg_terminate_backend(%s, 20000)", pids[-1:])
    assert db.failures() == []


@async_engines
def test_the_lifespan_of_the_guide(db, url, stack, tmp_path, monkeypatch):
    from fastapi.testclient import TestClient

    page = (Path(__file__).parents[2] / "docs/python/python.md").read_text()
    db.execute(re.search(r"^```sql\n(.*?)^```", page, re.M | re.S)[1])
    code = re.search(r"^# web.py\n(.*?)^```", page, re.M | re.S)[1]
    (tmp_path / "web.py").write_text(code)
    monkeypatch.setenv("ENGINE_URL", str(stack.database().url))
    app = runpy.run_path(str(tmp_path / "web.py"))["app"]
    pg_ruststream.apply(url)
    # The task waits until the test has seen it, and then runs into the shutdown.
    db.execute("""
        SELECT pg_advisory_lock(1);
        ALTER TABLE invoice ADD CHECK (
            pg_advisory_xact_lock(1) IS NOT NULL AND pg_sleep(0.5) IS NOT NULL)
        """)
    with TestClient(app) as client:
        assert client.post("/purchases/7").status_code == 200
        db.until(f"EXISTS (SELECT {SESSIONS} AND query LIKE 'INSERT INTO invoice%')")
        db.execute("SELECT pg_advisory_unlock(1)")
    # The shutdown has waited for the running task.
    assert db.column("TABLE invoice") == [7]
    db.until(f"NOT EXISTS (SELECT {SESSIONS})")


def test_a_task_cannot_cancel_itself(db, work, stack):
    def cancel(connection):
        pg_ruststream.cancel(connection, pg_ruststream.delivery().id)

    async def cancel_async(connection):
        await pg_ruststream.cancel_async(connection, pg_ruststream.delivery().id)

    function = cancel_async if stack.is_async else cancel
    task = pg_ruststream.task(max_attempts=1)(function)
    work(stack.database())
    task.enqueue(db.connection)
    db.until(db.dead)
    [message] = db.failures()
    assert "cannot cancel its own task" in message
    assert "discard" in db.failures("detail")[0]


def test_apply_reports_a_failed_connection_without_a_traceback(monkeypatch, caplog):
    from sqlalchemy import create_engine

    engine = create_engine("postgresql+psycopg://nobody_at_all@/postgres")
    monkeypatch.setitem(globals(), "refused", engine)
    arguments = ["apply", __name__, "--engine", f"{__name__}:refused"]
    monkeypatch.setattr("sys.argv", ["pg_ruststream", *arguments])
    caplog.set_level("INFO", "ruststream")  # This restores the level that main changes.
    with pytest.raises(SystemExit, match="cannot apply the definitions"):
        main()
