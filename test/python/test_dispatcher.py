"""Many tasks on few connections: slots, the pool, sets of leases, cancel and shutdown."""

import asyncio
import re
import threading

import psycopg
import pytest
from conftest import PATIENCE

import pg_ruststream
from pg_ruststream import begin, begin_async, task
from pg_ruststream.worker.mailbox import Mailbox

pytestmark = pytest.mark.long

INSERT = "INSERT INTO done VALUES (%s)"
EMPTY = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"
SESSIONS = "FROM pg_stat_activity WHERE application_name = 'worker'"


class Gate(threading.Event):
    """Holds tasks back, and lists those that have arrived."""

    def __init__(self):
        super().__init__()
        self.arrived = []

    async def enter(self):
        self.arrived.append(pg_ruststream.delivery())
        while not self.is_set():
            await asyncio.sleep(0.02)


@pytest.fixture
def gate(work):
    """Provide a gate that opens before the workers stop, also if the test fails."""
    gate = Gate()
    yield gate
    gate.set()


def test_waiting_tasks_need_no_connection_or_thread(db, work, url, gate):
    waiting = task(gate.enter)
    threads = threading.active_count()
    work(f"{url} application_name=worker", concurrency=200)
    waiting.enqueue_many(db.connection, [()] * 230)
    db.until(lambda: len(gate.arrived) == 200)
    assert db.column(f"SELECT count(*) {SESSIONS}")[0] <= 3
    assert threading.active_count() < threads + 20
    assert len(db.tasks("id", "locked_until IS NULL AND attempt = 1")) == 30
    gate.set()
    db.until(EMPTY)
    assert len(gate.arrived) == 230
    # The rows of one ack have the same xmin.
    assert len(set(db.tasks("xmin::text"))) < 60


def test_all_kinds_of_tasks_share_the_pool(db, work, url, gate, caplog):
    db.execute("SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL)")
    note = "INSERT INTO done SELECT pg_backend_pid() FROM pg_sleep(0.01)"
    pg_ruststream.handler("q")(lambda row: begin().execute(note))
    plain = task(name="plain")(lambda: begin().execute(note))
    barrier = threading.Barrier(2, timeout=PATIENCE)
    meet = task(name="meet")(lambda connection: barrier.wait())

    @task(timeout=0.1, max_attempts=1)
    def hang(connection):
        gate.wait()

    @task
    async def awaited():
        first, second = await asyncio.gather(begin_async(), begin_async())
        assert first is second
        await first.execute(note)

    work(f"{url} application_name=worker", concurrency=30, pool_size=2)
    hang.enqueue_many(db.connection, [()] * 3)
    db.until(lambda: caplog.text.count("cannot be stopped") == 3)
    # Open both connections, because a slow second one could miss all the short tasks.
    meet.enqueue_many(db.connection, [()] * 2)
    db.until(lambda: db.tasks("outcome").count("completed") == 2)
    # The threads still hang in the first pass, and return before the second.
    for total in 30, 60:
        with db.connection.transaction():
            db.execute("INSERT INTO q (payload) SELECT '1' FROM generate_series(1, 10)")
            plain.enqueue_many(db.connection, [()] * 10)
            awaited.enqueue_many(db.connection, [()] * 10)
        db.until(f"count(*) = {total} FROM done")
        gate.set()
    assert len(set(db.done())) == 2
    assert db.column(f"SELECT count(*) {SESSIONS}")[0] <= 2 + 3
    db.until(lambda: len(db.failures()) == 3)


def test_waiting_for_the_pool_does_not_count_for_the_timeout(db, work, gate):
    @task
    async def holder(connection):
        await gate.enter()

    @task(timeout=1, max_attempts=1)
    async def patient(connection):
        await connection.execute(INSERT, [1])

    clock = task(timeout=1.3, max_attempts=1)(gate.enter)
    work(concurrency=3, pool_size=1)
    for each in holder, patient, clock:
        each.enqueue(db.connection)
    db.until(db.dead)
    gate.set()
    db.until(EMPTY)
    assert db.tasks("outcome") == ["completed", "completed", "dead"]


def test_queues_share_the_slots(db, work, url, gate):
    kinds = [task(name=name, queue=name)(gate.enter) for name in "abc"]
    pg_ruststream.apply(url)
    for each in kinds:
        each.enqueue_many(db.connection, [()] * 9)
    work(concurrency=6)
    db.until(lambda: len(gate.arrived) == 6)
    assert sorted(each.subscription for each in gate.arrived) == list("aabbcc")


def test_slow_tasks_do_not_collect_the_slots_of_a_fast_queue(db, work, url, gate):
    slow = task(queue="slow")(gate.enter)
    fast = task(lambda: begin().execute(INSERT, [1]))
    pg_ruststream.apply(url)
    for each in slow, fast:
        each.enqueue_many(db.connection, [()] * 20)
    work(concurrency=4)
    db.until("count(*) = 20 FROM done")
    db.until(lambda: len(gate.arrived) == 3)


@pytest.mark.parametrize("slots, others, taken", [(2, 1, 1), (10, 1, 9), (10, 3, 8)])
def test_a_busy_queue_leaves_slots_for_the_others(
    db, work, gate, monkeypatch, slots, others, taken
):
    monkeypatch.setattr("pg_ruststream.worker.heartbeat.INTERVAL", 0.1)
    export = task(queue="exports")(gate.enter)
    mails = [task(name=name, queue=name)(lambda: None) for name in "abc"[:others]]
    work(concurrency=slots)
    export.enqueue_many(db.connection, [()] * 12)
    db.until(lambda: len(gate.arrived) >= taken)
    for mail in mails:
        mail.enqueue(db.connection)
    db.until(lambda: set(db.groups()) == {"exports"})
    assert len(gate.arrived) == taken
    full = "SELECT subscription FROM ruststream.external_workers WHERE free_slots = 0"
    db.until(lambda: db.column(full) == ["exports"])


def test_a_queue_that_sets_workers_can_take_all_slots(db, work, gate):
    pg_ruststream.queue("mail")
    pg_ruststream.queue("exports", workers=4)
    export = task(queue="exports")(gate.enter)
    work(concurrency=4)
    export.enqueue_many(db.connection, [()] * 4)
    db.until(lambda: len(gate.arrived) == 4)


def test_neither_a_busy_nor_a_broken_queue_stops_another(db, work, caplog):
    @task
    def endless(connection):
        connection.execute(INSERT, [1])
        endless.enqueue(connection)

    pg_ruststream.queue("broken")
    rare = task(queue="rare")(lambda: begin().execute(INSERT, [2]))
    work()
    endless.enqueue(db.connection)
    db.until(db.done)
    db.execute("SELECT ruststream.unsubscribe('broken')")
    db.until(lambda: "cannot serve broken" in caplog.text)
    rare.enqueue(db.connection)
    db.until(lambda: 2 in db.done())


def test_a_locked_table_does_not_stop_the_other_queues(db, work, url, gate):
    db.execute(
        "SELECT ruststream.subscribe('q', ruststream.create_queue('q', 'lease'), NULL)"
    )
    pg_ruststream.handler("q")(lambda row: None)
    pg_ruststream.queue(lease="2 s")
    waiting = task(gate.enter)
    work(concurrency=4)
    waiting.enqueue(db.connection)
    db.until(lambda: gate.arrived)
    with psycopg.connect(url) as migration:
        migration.execute("LOCK q")
        for count in 2, 3:
            old = db.tasks("locked_until", "id = 1")
            db.until(lambda: db.tasks("locked_until", "id = 1") > old)
            waiting.enqueue(db.connection)
            db.until(lambda: len(gate.arrived) == count)


def test_a_locked_lost_or_refused_row_does_not_harm_its_set(db, work, url, gate):
    pg_ruststream.queue(lease="3 s")
    waiting = task(max_attempts=1)(gate.enter)
    work(concurrency=5)
    # The worker still extends each second, but the locked row's lease cannot expire.
    db.until("count(*) > 0 FROM ruststream.external_workers")
    db.execute("SELECT ruststream.alter_subscription('default', lease => '1 h')")
    db.execute(
        "ALTER TABLE ruststream_tasks.task ADD CHECK (id <> 3 OR outcome <> 'completed')"
    )
    waiting.enqueue_many(db.connection, [()] * 5)
    db.until(lambda: len(gate.arrived) == 5)
    with psycopg.connect(url) as other:
        other.execute("SELECT FROM ruststream_tasks.task WHERE id = 1 FOR UPDATE")
        assert pg_ruststream.cancel(db.connection, 2)
        [old] = db.tasks("locked_until", "id = 5")
        db.until(lambda: db.tasks("locked_until", "id = 5") > [old])
        gate.set()
        expected = [None, "cancelled", "dead", "completed", "completed"]
        db.until(lambda: db.tasks("outcome") == expected)
    db.until(EMPTY)
    assert (db.tasks("outcome", "id = 1"), len(gate.arrived)) == (["completed"], 5)


def test_an_ack_waits_for_the_extension_of_its_lease(db, work, gate):
    pg_ruststream.queue(lease="3 s")

    @task(max_attempts=1)
    async def insert(connection):
        await connection.execute(INSERT, [1])
        await gate.enter()

    work()
    db.execute("""
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE UPDATE ON ruststream_tasks.task FOR EACH ROW
            WHEN (NEW.locked_until > OLD.locked_until) EXECUTE FUNCTION slow()
        """)
    insert.enqueue(db.connection)
    db.until(
        "count(*) > 0 FROM pg_stat_activity"
        " WHERE wait_event = 'PgSleep' AND query ~ 'ruststream.extend'"
    )
    gate.set()
    db.until(EMPTY)
    assert (db.done(), db.failures()) == ([1], [])


def test_a_traceback_begins_in_the_task(db, work, caplog):
    divide = task(max_attempts=1)(lambda: 1 / 0)
    work()
    divide.enqueue(db.connection)
    db.until(db.failures)
    for text in caplog.text, *db.failures("concat(message, detail)"):
        assert text.count('File "') == 1 and "in <lambda>" in text


def test_begin_outside_a_task_says_what_to_do():
    with pytest.raises(LookupError, match="run_pending"):
        begin()


def test_snooze_is_no_attempt(db, work, caplog):
    attempts = []

    @task(max_attempts=1)
    def poll(connection):
        attempts.append(pg_ruststream.delivery().attempt)
        connection.execute(INSERT, [len(attempts)])
        if len(attempts) < 3:
            raise pg_ruststream.Snooze(0.01)

    work()
    poll.enqueue(db.connection)
    db.until(EMPTY)
    assert (attempts, db.done(), db.failures()) == ([1, 1, 1], [3], [])
    assert "failed" not in caplog.text


@pytest.mark.parametrize("retention", ["0", "1 day"])
def test_cancel_stops_a_coroutine_long_before_an_extension(db, work, gate, retention):
    pg_ruststream.retention(retention)
    pg_ruststream.queue(lease="1 day")
    stopped = []

    @task
    async def slow(connection, n):
        await connection.execute(INSERT, [n])
        try:
            await gate.enter()
        except asyncio.CancelledError:
            stopped.append(n)

    work(concurrency=2)
    first, _ = slow.enqueue_many(db.connection, [(1,), (2,)])
    db.until(lambda: len(gate.arrived) == 2)
    assert pg_ruststream.cancel(db.connection, first)
    db.until(lambda: stopped)
    assert db.column("SELECT running FROM ruststream.status") == [1]
    gate.set()
    db.until(EMPTY)
    assert (stopped, db.done(), db.failures()) == ([1], [2], [])


def test_a_subtask_cannot_begin_after_its_task(db, work, gate):
    strays = []

    async def stray():
        await gate.enter()
        await begin_async()

    @task
    async def parent():
        strays.append(asyncio.create_task(stray()))

    work()
    parent.enqueue(db.connection)
    db.until(EMPTY)
    gate.set()
    db.until(strays[0].done)
    assert "already ended" in str(strays[0].exception())


def test_a_stopping_worker_extends_and_acks_but_does_not_claim(db, url, gate):
    pg_ruststream.queue(lease="1 s")
    waiting = task(gate.enter)
    pg_ruststream.apply(url)
    waiting.enqueue_many(db.connection, [()] * 3)
    worker = pg_ruststream.Worker(f"{url} application_name=worker", concurrency=2)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    db.until(lambda: len(gate.arrived) == 2)
    worker.stop()
    old = db.tasks("locked_until")
    db.until(lambda: db.tasks("locked_until") != old)
    gate.set()
    thread.join(PATIENCE)
    assert db.tasks("outcome") == ["completed", "completed", None]
    assert db.tasks("attempt", "outcome IS NULL") == [1]
    db.until(f"count(*) = 0 {SESSIONS}")


def test_after_the_grace_an_embedded_worker_hands_its_tasks_back(db, url, gate):
    @task
    def stuck():
        gate.arrived.append(None)
        gate.wait()

    waiting = task(gate.enter)
    pg_ruststream.apply(url)
    for each in waiting, stuck:
        each.enqueue(db.connection)
    worker = pg_ruststream.Worker(url, grace=0)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    db.until(lambda: len(gate.arrived) == 2)
    worker.stop()
    thread.join(PATIENCE)
    assert db.tasks("attempt") == [1, 1]
    # The thread still runs, so no other worker may start its task yet.
    assert db.tasks("locked_until > now()") == [None, True]


@pytest.fixture
def demote(db):
    """Provide a function that makes the open sessions read-only, but not the new ones."""
    setting = "default_transaction_read_only"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:

        def demote():
            db.execute(f"SET {setting} = off")
            admin.execute(f"ALTER ROLE ALL SET {setting} = off")
            admin.execute(f"ALTER SYSTEM SET {setting} = on")
            admin.execute("SELECT pg_reload_conf()")
            db.until(lambda: admin.execute(f"SHOW {setting}").fetchone() == ("on",))

        yield demote
        admin.execute(f"ALTER SYSTEM RESET {setting}")
        admin.execute("SELECT pg_reload_conf()")
        db.until(lambda: admin.execute(f"SHOW {setting}").fetchone() == ("off",))
        admin.execute(f"ALTER ROLE ALL RESET {setting}")


@pytest.mark.parametrize("event", ["restart", "failover"])
def test_running_tasks_outlive_the_sessions(db, work, url, gate, demote, event):
    @task(max_attempts=1)
    async def insert(n, waits):
        if waits:
            await gate.enter()
        if n:
            await (await begin_async()).execute(INSERT, [n])

    work(f"{url} application_name=worker", concurrency=4)
    insert.enqueue_many(db.connection, [(0, True), (1, True), (2, False), (3, False)])
    db.until(lambda: db.done() == [2, 3])
    old = set(db.column(f"SELECT pid {SESSIONS} AND query ~ '^CALL'"))
    if event == "restart":
        db.execute(f"SELECT pg_terminate_backend(pid, 10000) {SESSIONS}")
    else:
        demote()
    gate.set()
    insert.enqueue(db.connection, 4, False)
    db.until(EMPTY)
    assert (db.done(), db.failures()) == ([1, 2, 3, 4], [])
    db.until(lambda: old.isdisjoint(db.column(f"SELECT pid {SESSIONS}")))


def test_stale_connections_do_not_delay_a_queue_with_row_locks(db, work, url, caplog):
    db.execute("SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL)")
    barrier = threading.Barrier(3, timeout=PATIENCE)
    pg_ruststream.handler("q")(lambda row: barrier.wait())
    work(f"{url} application_name=worker", concurrency=3)
    for _ in range(2):
        db.execute("INSERT INTO q (payload) VALUES ('1'), ('2'), ('3')")
        db.until("count(*) = count(outcome) FROM q")
        db.execute(f"SELECT pg_terminate_backend(pid, 10000) {SESSIONS}")
    assert "cannot serve q" not in caplog.text


def test_a_wait_returns_before_statement_timeout(db, work, monkeypatch):
    completed = []

    def execute(connection, query, values):
        rows = pg_ruststream.database.adapters.execute(connection, query, values)
        completed.append(query)
        return rows

    monkeypatch.setattr("pg_ruststream.worker.sessions.execute", execute)
    monkeypatch.setenv("PGOPTIONS", "-c statement_timeout=3s")
    pg_ruststream.queue("idle")
    work()
    db.until(lambda: any(each.startswith("CALL") for each in completed))


def test_an_idle_worker_does_not_claim_again_and_again(db, work, monkeypatch):
    statements = []

    def execute(connection, query, values):
        statements.append(query)
        return pg_ruststream.database.adapters.execute(connection, query, values)

    def count(function):
        return sum(bool(re.search(rf"\.{function}\(", each)) for each in statements)

    monkeypatch.setattr("pg_ruststream.worker.sessions.execute", execute)
    monkeypatch.setattr("pg_ruststream.worker.dispatcher._WAIT", 0.3)
    for number in range(10):
        pg_ruststream.queue(f"queue{number}")
    work()
    db.until(lambda: count("(wait|poll_claims)") >= 3)
    assert count("claim") <= 10 + count("wait")

    # The first SQL handler and the first schedule are served nevertheless.
    db.execute("""
        CREATE FUNCTION one(jsonb) RETURNS void LANGUAGE sql
            AS 'INSERT INTO done VALUES (1)';
        CREATE FUNCTION two() RETURNS void LANGUAGE sql AS 'INSERT INTO done VALUES (2)';
        SELECT ruststream.subscribe('q', ruststream.create_queue('q'), 'one');
        SELECT ruststream.publish('q', '{}')
        """)
    db.until(lambda: db.done() == [1])
    db.execute("SELECT ruststream.schedule('two', '@yearly', 'two')")
    db.execute("SELECT ruststream.run_now('two')")
    db.until(lambda: 2 in db.done())


@pytest.mark.both_editions
def test_a_subtask_cannot_write_in_the_transaction_of_the_next_task(db, work):
    is_lent = asyncio.Event()
    strays = []

    async def stray(target):
        await is_lent.wait()
        await target.execute(INSERT, [1])

    # asyncio.gather also leaves the other subtasks running if one fails.
    @task(max_attempts=1)
    async def parent(connection):
        for target in connection, connection.cursor():
            strays.append(asyncio.create_task(stray(target)))
        raise ValueError

    @task
    async def successor(connection):
        is_lent.set()
        await asyncio.wait(strays)
        await connection.execute(INSERT, [2])

    work()
    parent.enqueue(db.connection)
    successor.enqueue(db.connection)
    db.until(EMPTY)
    assert db.done() == [2]
    assert all("closed" in str(each.exception()) for each in strays)


@pytest.mark.parametrize("mode", ["lease", "row_lock"])
def test_a_row_that_jsonb_cannot_hold_fails_alone(db, work, mode):
    db.execute(rf"""
        SELECT ruststream.create_queue('q', '{mode}');
        ALTER TABLE q ADD extra json;
        SELECT ruststream.subscribe('q', 'q', NULL, max_attempts => 1);
        INSERT INTO q (payload, extra) VALUES ('1', '1'), ('2', '"\u0000"'), ('3', '3')
        """)
    pg_ruststream.handler("q")(lambda row: begin().execute(INSERT, [row["payload"]]))
    work(concurrency=3)
    db.until("count(*) = count(outcome) FROM q")
    assert db.done() == [1, 3]
    assert "cannot be converted to jsonb" in db.failures()[0]


def test_a_thread_cannot_use_the_connection_of_an_ended_task(db, work):
    kept = []
    keeper = task(lambda: kept.append(begin()))
    work()
    keeper.enqueue(db.connection)
    db.until(lambda: kept and kept[0].closed)
    with pytest.raises(psycopg.OperationalError, match="closed"):
        kept[0].execute(INSERT, [1])


@pytest.mark.parametrize("state", ["running", "finished"])
def test_a_migration_neither_stalls_nor_repeats_tasks(db, work, url, gate, state):
    db.execute(
        "SELECT ruststream.subscribe('q', ruststream.create_queue('q', 'lease'), NULL)"
    )
    pg_ruststream.handler("q")(lambda row: None)
    pg_ruststream.queue(lease="1.5 s")
    waiting = task(gate.enter)
    work(concurrency=200)
    waiting.enqueue_many(db.connection, [()] * 150)
    db.until(lambda: len(gate.arrived) == 150)
    with psycopg.connect(url) as migration:
        migration.execute("LOCK ruststream_tasks.task IN SHARE MODE")
        if state == "finished":
            gate.set()
        db.until("max(locked_until) < now() FROM ruststream_tasks.task")
        db.execute("INSERT INTO q (payload) VALUES ('1')")
        db.until("outcome IS NOT NULL FROM q")
        # One lock timeout for each lease would take 7.5 s.
        assert db.column("SELECT processed_at - published_at < '5 s' FROM q") == [True]
    db.until(lambda: not db.tasks("id", "locked_until < now()"))
    gate.set()
    db.until(EMPTY)
    assert len(gate.arrived) == 150


def test_a_worker_refuses_an_isolation_level_that_would_fail_its_tasks(db, url):
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    option = "-cdefault_transaction_isolation=serializable"
    worker = pg_ruststream.Worker(f"{url} options={option}")
    worker.stop()
    with pytest.raises(ValueError, match="not serializable"):
        worker.run()


@pytest.mark.parametrize("code", ["55P03", "40P01"])
def test_outcome_survives_a_conflict(db, url, work, code):
    attempts = []

    @pg_ruststream.task
    def unwanted():
        attempts.append(pg_ruststream.delivery().attempt)
        raise pg_ruststream.Discard("unwanted")

    pg_ruststream.apply(url)
    db.execute(f"""
        CREATE SEQUENCE tries;
        CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            IF nextval('tries') = 1 THEN RAISE SQLSTATE '{code}'; END IF;
            RETURN NEW;
        END$$;
        CREATE TRIGGER conflict BEFORE UPDATE ON ruststream_tasks.task FOR EACH ROW
            WHEN (NEW.outcome IS NOT NULL) EXECUTE FUNCTION conflict()
        """)
    unwanted.enqueue(db.connection)
    work()
    db.until(lambda: db.tasks("outcome") == ["discarded"])
    assert (attempts, db.failures()) == ([1], [])
    assert db.tasks("headers ->> 'ruststream-reason'") == ["unwanted"]


def test_the_dispatcher_wakes_at_a_deadline_that_passes_as_it_begins_to_wait():
    mailbox, calls = Mailbox(), []

    def read():
        for number in range(2000):
            mailbox.post(calls.append, number)
            mailbox.read(lambda: mailbox.read_at + 1e-7)

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    thread.join(PATIENCE)
    assert calls == list(range(2000))
