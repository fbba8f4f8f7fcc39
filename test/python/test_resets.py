"""No task sees the session state of an earlier one, with psycopg and SQLAlchemy."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

import pg_ruststream

long = pytest.mark.long
ENGINES = ["Session-psycopg", "AsyncSession-psycopg", "AsyncSession-asyncpg"]
engines = pytest.mark.parametrize("stack", ENGINES, indirect=True)
URLS = ["Connection-psycopg", "AsyncConnection-psycopg"]
urls = pytest.mark.parametrize("stack", URLS, indirect=True)

ENDED = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"

LITTER = [
    "SET app.tenant = acme",
    "SELECT set_config('app' || '.hidden', 'acme', false)",
    "SET work_mem = 777",
    "SET search_path = acme, public",
    "SELECT pg_advisory_lock(7)",
    "PREPARE mine AS SELECT",
    "DECLARE mine CURSOR WITH HOLD FOR SELECT",
    "CREATE TEMPORARY TABLE mine ()",
    "LISTEN mine",
    "SET ROLE app",
]

# The names of all remains of LITTER.
REMAINS = """SELECT concat_ws(' ',
    nullif(current_setting('app.tenant', true), ''),
    nullif(current_setting('app' || '.hidden', true), ''),
    (SELECT 'work_mem' WHERE current_setting('work_mem') = '777kB'),
    (SELECT 'path' WHERE current_setting('search_path') ~ 'acme'),
    (SELECT 'lock' FROM pg_locks WHERE locktype = 'advisory' AND objid = 7),
    (SELECT 'statement' FROM pg_prepared_statements WHERE name = 'mine'),
    (SELECT 'cursor' FROM pg_cursors WHERE name = 'mine'),
    (SELECT 'table' WHERE to_regclass('pg_temp.mine') IS NOT NULL),
    (SELECT 'channel' FROM pg_listening_channels()),
    nullif(current_setting('role'), 'none'))"""

LOOK = f"INSERT INTO seen {REMAINS}"
SHOW = "INSERT INTO seen SELECT concat_ws(' ', {})"


def show(*names: str) -> str:
    """Return the statement that notes the values of settings."""
    return SHOW.format(", ".join(f"current_setting('{name}', true)" for name in names))


def assert_clean(pooler: str) -> None:
    """Check each session of the pooler, as its other clients would find it."""
    with ExitStack() as clients:
        for _ in range(3):
            client = clients.enter_context(psycopg.connect(pooler))
            assert client.execute(REMAINS).fetchall() == [("",)]


@pytest.fixture
def seen(db: Any) -> Callable[[], list[str]]:
    """Provide a function that waits for all tasks, and returns their notes."""
    db.execute("CREATE TABLE seen (note text)")

    def notes() -> list[str]:
        db.until(ENDED)
        return list(db.column("TABLE seen"))

    return notes


def function_for(stack: Any) -> Any:
    """Return the body of a task that runs statements in its transaction."""
    sql: Any = str
    if stack.has_session:
        from sqlalchemy import text as sql

    def run(*statements: str) -> None:
        for statement in statements:
            pg_ruststream.begin().execute(sql(statement))

    async def run_async(*statements: str) -> None:
        for statement in statements:
            await (await pg_ruststream.begin_async()).execute(sql(statement))

    return run_async if stack.is_async else run


@pytest.fixture
def run(db: Any, stack: Any) -> Callable[..., Any]:
    """Provide a function that enqueues statements as a task with one attempt."""
    task = pg_ruststream.task(name="run", max_attempts=1)(function_for(stack))
    return lambda *statements: task.enqueue(db.connection, *statements)


def behind(pooler: str, stack: Any) -> Any:
    """Return the argument for Worker that leads through the pooler."""
    if not stack.has_session:
        return pooler
    arguments: dict[str, Any] = {"host": conninfo_to_dict(pooler)["host"], "port": 6432}
    if stack.driver == "psycopg":
        return stack.database(connect_args=arguments | {"prepare_threshold": None})
    from uuid import uuid4

    from sqlalchemy.ext.asyncio import create_async_engine

    names = {"prepared_statement_name_func": lambda: f"s{uuid4().hex}"}
    caches = {"statement_cache_size": 0, "prepared_statement_cache_size": 0}
    url = stack.database().url.update_query_dict({"port": "6432"})
    url = url.update_query_dict({"host": arguments["host"]})
    return create_async_engine(url, connect_args=names | caches)


def check_tasks(db: Any, run: Any, seen: Any) -> None:
    for end in "SELECT", "SELECT 1 / 0", "SET LOCAL ROLE NONE":
        run(*LITTER, end)
        run(LOOK)
    assert seen() == ["", "", ""]
    assert db.failures("sqlstate") == ["22012"]


@urls
def test_a_task_leaves_nothing(
    db: Any, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    work(stack.database())
    check_tasks(db, run, seen)
    # The worker has reset its session, and has not replaced it.
    for _ in range(2):
        run(*LITTER, "INSERT INTO done SELECT pg_backend_pid()")
    db.until(ENDED)
    assert len(db.done()) == 2 and len(set(db.done())) == 1


@pytest.mark.parametrize("stack", URLS[:1], indirect=True)
def test_a_reset_adds_no_setting(work: Any, run: Any, seen: Any) -> None:
    changed = "string_agg(name || setting, ' ' ORDER BY name)"
    work()
    for _ in range(2):
        run(
            f"INSERT INTO seen SELECT {changed} FROM pg_settings WHERE source = 'session'"
        )
    first, second = seen()
    assert first == second


@long
@pytest.mark.both_editions
@engines
def test_a_task_of_an_engine_leaves_nothing(
    db: Any, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    work(stack.database())
    check_tasks(db, run, seen)


@long
@pytest.mark.both_editions
def test_other_clients_of_a_pooler_get_nothing(
    db: Any, pooler: str, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    # A failed COMMIT would return the session to the pooler.
    db.execute("ALTER TABLE done ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED")
    work(behind(pooler, stack))
    check_tasks(db, run, seen)
    run(*LITTER, "INSERT INTO done VALUES (1), (1)")
    db.until(ENDED)
    assert sorted(db.failures("sqlstate")) == ["22012", "23505"]
    assert_clean(pooler)


@long
@urls
def test_the_settings_of_a_pooler_and_its_client_stay(
    db: Any, pooler: str, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    with ExitStack() as clients:  # as a connect_query would
        for _ in range(3):
            clients.enter_context(psycopg.connect(pooler)).execute("SET work_mem = 123")
    work(f"{pooler} application_name=ours")
    for _ in range(2):
        run(show("work_mem", "application_name"), "SET application_name = x", *LITTER)
    assert seen() == ["123kB ours"] * 2


@long
def test_a_timeout_leaves_nothing(
    db: Any, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    slow = pg_ruststream.task(timeout=1, max_attempts=1)(function_for(stack))
    work(stack.database())
    slow.enqueue(db.connection, *LITTER, "SELECT pg_sleep(60)")
    db.until(ENDED)
    db.until(
        "NOT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 7)"
    )
    run(LOOK)
    assert seen() == [""]


@long
@pytest.mark.both_editions
def test_a_handler_with_row_locks_leaves_nothing(
    db: Any, stack: Any, work: Any, seen: Any
) -> None:
    db.execute("SELECT ruststream.create_queue('q', 'row_lock')")
    db.execute("SELECT ruststream.subscribe('q', 'q', NULL)")
    db.execute(
        "SELECT ruststream.publish('q', to_jsonb(n)) FROM generate_series(0, 3) n"
    )
    scripts = [[*LITTER, "SELECT 1 / 0"], [LOOK], LITTER, [LOOK]]
    function = function_for(stack)

    def handle(row: Any) -> None:
        function(*scripts[row["payload"]])

    async def handle_async(row: Any) -> None:
        await function(*scripts[row["payload"]])

    pg_ruststream.handler("q", max_attempts=1)(
        handle_async if stack.is_async else handle
    )
    work(stack.database())
    db.until("NOT EXISTS (SELECT FROM q WHERE processed_at IS NULL)")
    assert (seen(), db.failures("sqlstate")) == (["", ""], ["22012"])


@long
@urls
def test_options_and_deferred_triggers(
    db: Any, url: str, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    """The reset restores the connection's options, but only after the commit."""
    db.execute(f"""
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN {show("app.region")}; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON done INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note()
        """)
    work(f"{url} options='-c app.region=eu'")
    run("SET app.region = us", "INSERT INTO done VALUES (1)")
    run("INSERT INTO done VALUES (2)")
    assert seen() == ["us", "eu"]


def listen(engine: Any, name: str, *statements: str) -> list[Any]:
    """Let a pool's event run statements.  Return a list that gets an item per event."""
    from sqlalchemy import event

    calls: list[Any] = []

    @event.listens_for(getattr(engine, "sync_engine", engine), name)
    def listener(connection: Any, *rest: Any) -> None:
        calls.append(name)
        for statement in statements:
            connection.cursor().execute(statement)
        connection.commit()

    return calls


@long
@engines
def test_the_settings_of_listeners_stay(
    db: Any, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    engine = stack.database()
    setup = "SET app.region = eu", "SET work_mem = 123", "SET LOCAL app.local = yes"
    connects = listen(engine, "connect", "SET search_path = shop, public", *setup)
    listen(engine, "checkout", "SELECT set_config('app.loan', 'yes', false)")
    work(engine)
    look = show("app.region", "work_mem", "app.local", "app.loan", "search_path")
    # The drivers prepare a repeated statement, which must survive the resets.
    for _ in range(8):
        run(look, "SET app.region = us", "SET app.loan = no", *LITTER)
    assert seen() == ["eu 123kB  yes shop, public"] * 8
    assert len(connects) <= 3  # The dispatcher and the waiter have one each.


@long
@pytest.mark.parametrize("stack", ENGINES[:2], indirect=True)
def test_a_listener_of_begin(
    db: Any, pooler: str, stack: Any, work: Any, run: Any, seen: Any
) -> None:
    from sqlalchemy import event

    engine, values = behind(pooler, stack), ["", "SET LOCAL app.tenant = first"]

    @event.listens_for(getattr(engine, "sync_engine", engine), "begin")
    def listener(connection: Any) -> None:
        connection.connection.cursor().execute(values.pop() or "SELECT")

    work(engine)
    run(LOOK, *LITTER)
    run(LOOK, *LITTER)
    assert seen() == ["first", ""]
    assert_clean(pooler)


@long
@pytest.mark.parametrize("setup", ["creator", "objects"])
@pytest.mark.parametrize("stack", ENGINES[:1], indirect=True)
def test_a_setup_that_no_reset_can_restore(
    db: Any, url: str, stack: Any, work: Any, run: Any, seen: Any, setup: str
) -> None:
    def create() -> Any:
        connection = psycopg.connect(url)
        connection.execute("SET app.region = eu; COMMIT")
        return connection

    if setup == "creator":
        engine, look = stack.database(creator=create), show("app.region")
    else:
        engine, look = stack.database(), "INSERT INTO seen TABLE region"
        listen(engine, "connect", "CREATE TEMPORARY TABLE region AS SELECT 'eu'")
    work(engine)
    for _ in range(2):
        run(look, LOOK, *LITTER)
    assert seen() == ["eu", ""] * 2


@long
@engines
def test_a_task_that_uses_the_engine_itself(
    db: Any, stack: Any, work: Any, seen: Any
) -> None:
    from sqlalchemy import text

    engine = stack.database(pool_size=1, max_overflow=0)
    listen(engine, "connect", "SET app.region = eu")

    def execute(connection: Any, statements: Any) -> None:
        for statement in statements:
            connection.execute(text(statement))

    def own(*statements: str) -> None:
        with engine.begin() as connection:
            execute(connection, statements)

    async def own_async(*statements: str) -> None:
        async with engine.begin() as connection:
            await connection.run_sync(execute, statements)

    task = pg_ruststream.task(own_async if stack.is_async else own)
    if not stack.is_async:
        own("SELECT")  # This connection is older than the worker.
    work(engine)
    for _ in range(2):
        task.enqueue(db.connection, LOOK, show("app.region"), *LITTER)
    assert seen() == ["", "eu"] * 2
    if not stack.is_async:
        # The application gets nothing from a task, and keeps its own settings.
        own(LOOK, "SET app.region = web")
        own(show("app.region"))
        assert seen()[4:] == ["", "web"]
