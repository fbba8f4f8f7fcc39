"""Behind PgBouncer, the transactions that a task commits itself leave nothing."""

from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL
from test_children_django import project
from test_resets import (
    LITTER,
    LOOK,
    assert_clean,
    behind,
    engines,
    seen,
    show,
)
from test_resets_django import RUNS, SETUP, configure, enqueue, watch_writes

import pg_ruststream
from pg_ruststream.database.adapters import Blocking, Given, run_blocking

__all__ = ["project", "seen"]  # fixtures

pytestmark = pytest.mark.long

LOCK = "SELECT pg_advisory_lock(7)"
UNLOCKED = [statement for statement in LITTER if statement != LOCK]
KEPT = show("app.tenant", "work_mem", "search_path", "role")
ACME = "acme 777kB acme, public app"
WAIT = "WAIT"  # The task waits outside a transaction, until the test has looked.
IS_WAITING = "EXISTS (SELECT FROM pg_locks WHERE objid = 8 AND NOT granted)"

WAITING = """
import psycopg

def body(statements):
    for statement in statements:
        if statement == "WAIT":
            with psycopg.connect({url!r}) as direct:
                direct.execute("SELECT pg_advisory_xact_lock(8)")
        else:
            connection.cursor().execute(statement)

@task
def in_psycopg(statements):
    connection.ensure_connection()
    with connection.connection.transaction():
        body(statements[:-2])
    body(statements[-2:])

@task
def in_atomic(statements):
    with transaction.atomic():
        body(["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", *statements[:-2]])
    body(statements[-2:])

@task
def before_begin(statements):
    body(statements[:-1])
    pg_ruststream.begin()
    body(statements[-1:])

@task
def with_cursors(statements):
    body(["SELECT set_tenant()"])
    tenant = "current_setting('app.shop')"
    with connection.cursor() as cursor:
        cursor.executemany(f"INSERT INTO seen VALUES ({{tenant}} || %s)", [["1"], ["2"]])
        with cursor.copy(f"COPY (SELECT {{tenant}}) TO STDOUT") as copy:
            [row] = copy.rows()
        cursor.execute("INSERT INTO seen VALUES (%s)", row)
    connection.connection.execute(t"SET app.size = {{5:l}}")
    body(["INSERT INTO seen VALUES (current_setting('app.size'))"])
    with connection.chunked_cursor() as cursor:
        cursor.execute(f"SELECT {{tenant}}")
        connection.cursor().execute("INSERT INTO seen VALUES (%s)", cursor.fetchone())
"""


def define(project: Any, pooler: str, url: str, code: str = "") -> None:
    project.define(RUNS + WAITING.format(url=url) + code, atomic=False)
    host = conninfo_to_dict(pooler)["host"]
    configure(project, f'DATABASES["default"] |= {{"HOST": "{host}", "PORT": 6432}}')


def on_each_session(pooler: str, statement: Any) -> None:
    with ExitStack() as clients:
        for _ in range(3):
            clients.enter_context(psycopg.connect(pooler)).execute(statement)


def look_while_waiting(db: Any, pooler: str) -> None:
    """Check the pooler's sessions in the middle of a task.  The caller holds lock 8."""
    db.until(IS_WAITING)
    assert_clean(pooler)
    db.execute("SELECT pg_advisory_unlock(8)")


@pytest.mark.parametrize(
    "name", ["blocking", "in_atomic", "in_psycopg", "before_begin"]
)
def test_only_the_task_of_django_keeps_its_settings(
    db: Any, url: str, pooler: str, project: Any, seen: Any, name: str
) -> None:
    define(project, pooler, url)
    enqueue(project, [(name, [*UNLOCKED, WAIT, KEPT]), ("blocking", [LOOK])])
    db.execute("SELECT pg_advisory_lock(8)")
    project.work("--concurrency=1")
    look_while_waiting(db, pooler)
    assert (seen(), db.failures()) == ([ACME, ""], [])
    assert_clean(pooler)


@pytest.mark.both_editions
def test_the_statements_of_django(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    db.execute("""
        ALTER TABLE done ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED;
        CREATE FUNCTION set_tenant() RETURNS text
            RETURN set_config('app.shop', 'acme', false);
        CREATE PROCEDURE commits() LANGUAGE plpgsql
            AS $$ BEGIN SET app.tenant = acme; COMMIT; END $$;
        INSERT INTO done VALUES (1)
        """)
    define(project, pooler, url)
    tenant = show("app.tenant")
    scripts = [
        ["VACUUM done", "CREATE INDEX CONCURRENTLY ON done (n)"],
        ["SELECT pg_advisory_xact_lock(7)", "SET LOCAL app.tenant = acme", tenant],
        ["BEGIN", *LITTER, "ROLLBACK", LOOK],
        ["BEGIN", "SET app.tenant = 'a''b'", "COMMIT", tenant, "RESET ALL", tenant],
        [f"INSERT INTO done VALUES (2); {LOCK}"],
        ["SET search_path = acme, public", "VACUUM done"],
        [f"{LOCK}; INSERT INTO done VALUES (1)"],
        ["SET default_transaction_read_only = on", "INSERT INTO done VALUES (3)"],
        ["BEGIN; SET app.tenant = acme; COMMIT"],
        ["CALL commits()"],
    ]
    enqueue(project, [("blocking", s) for s in scripts] + [("with_cursors", [])])
    project.work("--concurrency=1")
    assert seen() == ["", "", "a'b", "", "acme1", "acme2", "acme", "5", "acme"]
    assert db.done() == [1]
    lock, vacuum, duplicate, read_only, script, call = db.failures()
    assert "cannot commit" in call
    assert "session lock" in lock and "search_path" in vacuum and "unique" in duplicate
    assert "COMMIT or ROLLBACK separately" in script
    assert "read-only" in read_only
    assert_clean(pooler)


def test_each_spelling_of_a_commit(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url)
    begin = ["BEGIN", "SET app.tenant = acme"]
    endings = ["END", "end work -- now", "COMMIT AND NO CHAIN"]
    create = "CREATE FUNCTION {}() RETURNS void BEGIN ATOMIC {} END"
    full = create.format("one", "SELECT CASE WHEN true THEN 1 END;")
    refused = [["; ".join([*begin, end])] for end in endings]
    refused += [[f"{full}; END"], [create.format("empty", "") + "; END"]]
    allowed = [[*begin, end, show("app.tenant")] for end in endings] + [[full]]
    enqueue(project, [("blocking", script) for script in refused + allowed])
    project.work("--concurrency=1")
    assert seen() == ["acme"] * len(endings)
    assert ["separately" in error for error in db.failures()] == [True] * len(refused)
    assert_clean(pooler)


BLOCKS = """
@task
def after_set(statements):
    body(["SET app.region = eu"])
    in_block.func(statements)

@task
def psycopg_after_set(statements):
    body(["SET app.region = eu"])
    with connection.connection.transaction():
        body(statements)

@task
def hook_after_set(statements):
    in_hook.func(statements)
    body(["SET app.tenant = acme"])

@task
def after_hidden_write(statements):
    with transaction.atomic():
        body(["SET LOCAL app.tenant = acme"])
        psycopg.Cursor(connection.connection).execute("INSERT INTO done VALUES (1)")
        body(statements)
"""


def test_a_set_may_precede_the_isolation_level(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url, BLOCKS)
    level = "SET TRANSACTION ISOLATION LEVEL "
    sets = ["SET search_path = acme, public", "SET LOCAL app.tenant = acme"]
    note = show("transaction_isolation", "search_path", "app.tenant", "app.region")
    calls = [
        ("after_set", [*sets, level + "SERIALIZABLE", note]),
        ("in_block", [*sets, "SELECT 1", level + "SERIALIZABLE"]),
        ("after_hidden_write", [level + "READ COMMITTED"]),
    ]
    enqueue(project, calls)
    project.work("--concurrency=1")
    assert seen() == ["serializable acme, public acme eu"]
    assert (db.done(), db.failures("sqlstate")) == ([1], ["25001"])
    assert_clean(pooler)


def test_each_way_to_choose_the_isolation_level(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url, BLOCKS)
    level, note = "ISOLATION LEVEL SERIALIZABLE", show("transaction_isolation")
    default = "SET default_transaction_isolation = "
    calls = [
        ("after_set", [f"SET TRANSACTION {level}; SET LOCAL app.tenant = acme", note]),
        ("after_set", ["SET LOCAL transaction_isolation = serializable", note]),
        ("blocking", [f"BEGIN {level}; {note}", "COMMIT"]),
        ("blocking", ["SET app.region = eu", f"SET TRANSACTION {level}; {note}"]),
        ("blocking", [default + "serializable", "BEGIN", note, "COMMIT"]),
        ("blocking", [default + "'repeatable read'", f"BEGIN {level}", note, "END"]),
    ]
    enqueue(project, calls)
    project.work("--concurrency=1")
    assert (seen(), db.failures()) == (["serializable"] * len(calls), [])
    assert_clean(pooler)


REPEATABLE = "TRANSACTION ISOLATION LEVEL REPEATABLE READ"
LOCK_AND_COUNT = ["LOCK done", "INSERT INTO seen SELECT count(*) FROM done"]
WAITS_FOR_TABLE = (
    "EXISTS (SELECT FROM pg_locks WHERE relation = 'done'::regclass AND NOT granted)"
)


def test_a_lock_precedes_the_snapshot(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url, BLOCKS)
    block = [f"SET {REPEATABLE}", *LOCK_AND_COUNT]
    by_hand = ["SET app.region = eu", f"BEGIN {REPEATABLE}", *LOCK_AND_COUNT, "COMMIT"]
    calls = [(name, block) for name in ("in_block", "after_set", "psycopg_after_set")]
    project.work("--concurrency=1")
    for count, call in enumerate([*calls, ("blocking", by_hand)], start=1):
        with psycopg.connect(url) as writer:
            writer.execute("INSERT INTO done VALUES (1)")
            enqueue(project, [call])
            db.until(WAITS_FOR_TABLE)
        assert (seen()[-1], db.failures()) == (str(count), [])
    assert_clean(pooler)


@engines
def test_a_lock_precedes_the_snapshot_of_an_engine(
    db: Any, url: str, pooler: str, stack: Any, work: Any, seen: Any
) -> None:
    engine = behind(pooler, stack)

    def execute(connection: Any) -> None:
        connection.execution_options(isolation_level="REPEATABLE READ")
        for statements in ["SET app.region = eu"], LOCK_AND_COUNT:
            with connection.begin():
                for statement in statements:
                    connection.exec_driver_sql(statement)

    def own() -> None:
        with engine.connect() as connection:
            execute(connection)

    async def own_async() -> None:
        async with engine.connect() as connection:
            await connection.run_sync(execute)

    task = pg_ruststream.task(own_async if stack.is_async else own)
    work(engine)
    with psycopg.connect(url) as writer:
        writer.execute("INSERT INTO done VALUES (1)")
        task.enqueue(db.connection)
        db.until(WAITS_FOR_TABLE)
    assert (seen(), db.failures()) == (["1"], [])


@pytest.mark.parametrize("stack", ["Session-psycopg"], indirect=True)
def test_an_engine_takes_each_query_of_psycopg(
    db: Any, pooler: str, stack: Any, work: Any, seen: Any
) -> None:
    engine = behind(pooler, stack)

    @pg_ruststream.task(max_attempts=1)
    def own() -> None:
        settings = SQL("SET app.a = {}").format(1), b"SET app.b = 2"
        with engine.connect() as connection:
            for query in *settings, show("app.a", "app.b"):
                with connection.begin():
                    connection.exec_driver_sql(query)

    work(engine)
    own.enqueue(db.connection)
    assert (seen(), db.failures()) == (["1 2"], [])


def test_a_quoted_text_names_no_setting(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    """The task's role cannot read data_directory."""
    define(project, pooler, url)
    text = "a; set data_directory = 1"
    statements = [
        f"SELECT '{text}', E'\\'{text}', $x${text}$x$ AS \"{text}\"",
        "SELECT $$ set_config('data_directory', $$",
        f"DO $$ BEGIN SET app.a = 1; PERFORM '{text}'; END $$",
        "DO 'BEGIN PERFORM set_config(''app.b'', ''2'', false); END'",
        "SELECT '--'; SET \"app.c\" = 3",
        "SELECT set_config('app.d', '4', false)",
        show("app.a", "app.b", "app.c", "app.d"),
    ]
    enqueue(project, [("blocking", statements)])
    project.work("--concurrency=1")
    assert (seen(), db.failures()) == (["1 2 3 4"], [])


COUNTS = """
import tempfile

@task
def counts(statements):
    body(statements)
    pgconn = connection.connection.pgconn
    for run in body, transaction.atomic(body):
        with tempfile.TemporaryFile() as trace:
            pgconn.trace(trace.fileno())
            run(statements)
            pgconn.untrace()
            trace.seek(0)
            body([f"INSERT INTO seen VALUES ({trace.read().count(b'ReadyForQuery')})"])
"""


def test_a_transaction_costs_two_further_round_trips(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url, COUNTS)
    enqueue(project, [("counts", ["SET app.tenant = acme"])])
    project.work("--concurrency=1")
    # A direct connection needs one for the statement, and two more for BEGIN and COMMIT.
    assert (seen(), db.failures()) == ([str(1 + 2), str(3 + 2)], [])


def test_an_error_after_the_commit_only_closes_the_session(
    db: Any, pooler: str
) -> None:
    """A task that got this error could repeat a write that has committed."""
    first = ["BEGIN", "INSERT INTO done VALUES (1)", *LITTER, "COMMIT", "BEGIN"]
    with psycopg.connect(pooler, autocommit=True) as client:
        ask_between = Blocking(Given(client)).ask_between
        answer = run_blocking(ask_between(client, first, "SELECT 1", ["SELECT 1 / 0"]))
        assert (answer, client.closed, db.done()) == (None, True, [1])
    db.until("NOT EXISTS (SELECT FROM pg_locks WHERE objid = 7)")
    assert_clean(pooler)


def test_a_setting_that_one_session_has_already(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    """Another client has left the task's tenant, but not in the task's next session."""
    define(project, pooler, url)
    select = "SET search_path = acme, public"
    enqueue(project, [("blocking", [select, WAIT, show("search_path")])])
    on_each_session(pooler, select)
    db.execute("SELECT pg_advisory_lock(8)")
    project.work("--concurrency=1")
    db.until(IS_WAITING)
    on_each_session(pooler, "SET search_path = other, public")
    db.execute("SELECT pg_advisory_unlock(8)")
    assert seen() == ["acme, public"]


def test_a_receiver_and_a_committed_write(
    db: Any, url: str, pooler: str, project: Any, seen: Any
) -> None:
    define(project, pooler, url, SETUP.replace("app.region", "app.tenant"))
    watch_writes(project)
    tenant = show("app.tenant")
    enqueue(project, [("in_hook", [tenant]), ("blocking", [tenant, "SELECT 1 / 0"])])
    project.work("--concurrency=1")
    assert (seen(), db.failures("sqlstate")) == (["eu"] * 2, ["22012"])


@pytest.mark.parametrize("mode", ["", "session"])
def test_only_declared_session_mode_allows_locks(
    db: Any, url: str, pooler: str, project: Any, seen: Any, monkeypatch: Any, mode: str
) -> None:
    """Behind a load balancer, many poolers in transaction mode can look like this one."""
    with psycopg.connect(pooler, dbname="pgbouncer", user="pgbouncer") as console:
        for setting in "pool_mode = 'session'", "default_pool_size = 20":
            assert not console.pgconn.exec_(f"SET {setting}".encode()).error_message
    monkeypatch.setenv("RUSTSTREAM_POOL_MODE", mode)
    define(project, pooler, url, BLOCKS)
    calls = [("blocking", [LOCK, LOOK]), ("hook_after_set", [LOOK])]
    enqueue(project, [*calls, ("blocking", [LOOK])])
    project.work("--concurrency=1")
    assert seen() == (["lock", "acme", ""] if mode else ["", ""])
    assert db.failures("sqlstate") == ([] if mode else ["0A000"])
    assert mode or "RUSTSTREAM_POOL_MODE=session" in project.log()


def test_an_unknown_mode_is_refused(monkeypatch: Any) -> None:
    monkeypatch.setenv("RUSTSTREAM_POOL_MODE", "sesion")
    with pytest.raises(ValueError, match="must be session or transaction"):
        pg_ruststream.Worker()


@engines
@pytest.mark.parametrize("level", ["READ_COMMITTED", "AUTOCOMMIT"])
def test_only_the_task_of_an_engine_keeps_its_settings(
    db: Any, url: str, pooler: str, stack: Any, work: Any, seen: Any, level: str
) -> None:
    from sqlalchemy import exc, text

    db.execute("ALTER TABLE done ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED")
    engine, errors = behind(pooler, stack), []

    def execute(connection: Any, statements: Any) -> None:
        connection.execution_options(isolation_level=level)
        for statement in statements:
            if statement == WAIT:
                with psycopg.connect(url) as direct:
                    direct.execute("SELECT pg_advisory_xact_lock(8)")
                continue
            try:
                with connection.begin():
                    connection.execute(text(statement))
            except exc.DBAPIError as error:
                errors.append(error)

    def own(*statements: str) -> None:
        with engine.connect() as connection:
            execute(connection, statements)

    async def own_async(*statements: str) -> None:
        async with engine.connect() as connection:
            await connection.run_sync(execute, statements)

    task = pg_ruststream.task(own_async if stack.is_async else own)
    db.execute("SELECT pg_advisory_lock(8)")
    work(engine)
    task.enqueue(db.connection, *LITTER, "INSERT INTO done VALUES (1), (1)", WAIT, KEPT)
    look_while_waiting(db, pooler)
    assert seen() == [ACME]
    task.enqueue(db.connection, LOOK)
    assert (seen(), db.failures()) == ([ACME, ""], [])
    lock, duplicate = errors
    assert "session lock" in str(lock)
    assert isinstance(duplicate, exc.IntegrityError)
