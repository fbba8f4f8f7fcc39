"""Middleware, and the examples of docs/python/python.md with the real SDKs."""

import asyncio
import re
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

import psycopg
import pytest

import pg_ruststream

# Only the Python code matters, so one edition is enough.
pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("edition", ["extension"], indirect=True),
]


def example(name):
    page = (Path(__file__).parents[2] / "docs/python/python.md").read_text()
    [code] = re.findall(rf"^# {name}\n(.*?)^```", page, re.M | re.S)
    return code


def enqueue_both(db, url, function):
    """Enqueue a def and an async def that call the function.  Return their ids."""
    plain = pg_ruststream.task(name="def", max_attempts=1)(function)

    @pg_ruststream.task(name="async", max_attempts=1)
    async def coroutine():
        await asyncio.sleep(0)
        function()

    async def enqueue():
        async with await psycopg.AsyncConnection.connect(url) as connection:
            return await coroutine.enqueue_async(connection)

    pg_ruststream.apply(url)
    return plain.enqueue(db.connection), asyncio.run(enqueue())


def test_a_header_reaches_the_context_of_the_task(db, url, work):
    tenant, seen = ContextVar("tenant"), []

    @pg_ruststream.middleware
    def outer(call):
        if call.kind == "enqueue":
            call.headers["tenant"] = call.name.upper()
        yield

    @pg_ruststream.middleware
    def inner(call):
        token = tenant.set((call.headers["tenant"], call.queue, call.id, call.attempt))
        yield
        tenant.reset(token)

    first, second = enqueue_both(db, url, lambda: seen.append(tenant.get()))
    work()
    db.until(lambda: db.tasks("outcome") == ["completed"] * 2)
    assert seen == [("DEF", "default", first, 1), ("ASYNC", "default", second, 1)]


@pytest.mark.parametrize("divisor, error", [(0, ZeroDivisionError), (1, KeyError)])
def test_no_error_is_hidden(db, divisor, error):
    @pg_ruststream.task(max_attempts=1)
    def divide(connection):
        connection.execute("INSERT INTO done VALUES (1)")
        return 1 / divisor

    pg_ruststream.apply(db.connection)
    divide.enqueue(db.connection)

    @pg_ruststream.middleware
    def careless(call):
        with suppress(ZeroDivisionError):
            yield
            raise KeyError

    with pytest.raises(error):
        pg_ruststream.run_pending(db.connection)
    assert (db.done(), db.dead()) == ([], ["default"])
    with pytest.raises(TypeError, match="one yield"):
        pg_ruststream.middleware(asyncio.sleep)


def test_a_handler_has_middleware(db):
    calls = []
    db.execute(
        "SELECT ruststream.subscribe('own', ruststream.create_queue('q'), NULL);"
        """SELECT ruststream.publish('q', '0', headers => '{"a": "b"}')"""
    )
    pg_ruststream.handler("own")(lambda connection, row: None)
    pg_ruststream.middleware(lambda call: (yield calls.append(call)))
    pg_ruststream.run_pending(db.connection)
    assert calls == [pg_ruststream.Call("run", "own", "own", {"a": "b"}, "1", 1)]


def test_opentelemetry(db, url, work):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider, export
    from opentelemetry.sdk.trace.export import in_memory_span_exporter

    exporter = in_memory_span_exporter.InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    span = trace.get_tracer("test").start_as_current_span
    exec(example("tracing.py"), {})

    def fail():
        with span("inner"):
            raise KeyError

    with span("request"):
        enqueue_both(db, url, fail)
    work(concurrency=2)
    db.until(lambda: len(db.dead()) == 2)
    spans = exporter.get_finished_spans()
    names = {s.context.span_id: s.name for s in spans}
    tree = {
        (names[s.parent.span_id], s.name, s.status.is_ok) for s in spans if s.parent
    }
    for name in "def", "async":
        assert ("request", f"enqueue {name}", True) in tree
        assert (f"enqueue {name}", f"run {name}", False) in tree
        assert (f"run {name}", "inner", False) in tree


def test_sentry(db, url, work, monkeypatch):
    import sentry_sdk

    monkeypatch.setattr("pg_ruststream.logs.log.filters", [])
    events = []

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    sentry_sdk.init(
        "http://key@localhost/1", transport=Transport, default_integrations=False
    )
    exec(example("errors.py"), {})
    with sentry_sdk.isolation_scope():
        sentry_sdk.continue_trace({"sentry-trace": f"{'a' * 32}-{'b' * 16}"})
        first, second = enqueue_both(db, url, lambda: 1 / 0)
    work()
    db.until(lambda: len(db.dead()) == 2)
    sentry_sdk.get_client().close()
    assert [event["tags"] for event in events] == [
        {"task": "def", "task_id": first},
        {"task": "async", "task_id": second},
    ]
    for event in events:
        assert event["contexts"]["trace"]["trace_id"] == "a" * 32
        assert event["exception"]["values"][-1]["type"] == "ZeroDivisionError"
