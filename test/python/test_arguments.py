"""The arguments of tasks.  typed_calls.py has the cases for a type checker."""

import functools
import json
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import pg_ruststream
from pg_ruststream.api import arguments, limits

BERLIN = ZoneInfo("Europe/Berlin")

VALUES = [
    UUID(int=7),
    date.min,
    datetime.max,
    datetime(2030, 1, 1, tzinfo=UTC),
    datetime(2030, 1, 1, tzinfo=timezone(-timedelta(hours=3, seconds=1))),
    datetime.min.replace(tzinfo=BERLIN),
    datetime(2024, 3, 31, 2, 30, tzinfo=BERLIN),  # The clocks skip this time.
    datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN),
    datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    timedelta.max,
    timedelta(microseconds=-1),
    *map(Decimal, ["9.90", "-0", "1E+400", "NaN", "0." + "1" * 50]),
    "2030-01-01",
    {"args": ["1"], "types": {"args": {"0": "decimal"}}},
]


@pytest.fixture
def seen():
    return []


@pytest.fixture
def record(db, seen):
    @pg_ruststream.task(name="record", max_attempts=1)
    def record(*args, **kwargs):
        seen.append((args, kwargs))

    pg_ruststream.apply(db.connection)
    return record


def test_values_arrive_as_they_were_given(db, record, seen):
    record.enqueue(db.connection, *VALUES, types={"0": [VALUES]})
    record.enqueue_many(db.connection, [({None: (date.max,)},)])
    pg_ruststream.run_pending(db.connection)
    assert repr(seen[0]) == repr((tuple(VALUES), {"types": {"0": [VALUES]}}))
    assert seen[1] == (({"null": [date.max]},), {})


def nested(levels):
    return functools.reduce(lambda inner, _: [inner], range(levels), 0)


def test_input_at_the_limits_arrives(db, record, seen):
    keyed = record.using(partition_key="\u00e9" * 1250, unique_key="u" * 2493)
    keyed.enqueue(db.connection, nested(200))
    pg_ruststream.run_pending(db.connection)
    assert seen == [((nested(200),), {})]


def test_input_above_a_limit_spares_the_transaction(db, record, seen, monkeypatch):
    monkeypatch.setattr(limits, "PAYLOAD", replace(limits.PAYLOAD, most=1000))
    monkeypatch.setattr(limits, "PAYLOADS", replace(limits.PAYLOADS, most=2000))
    circular = {}
    circular["self"] = circular
    with db.connection.transaction():
        for task, arguments_of_tasks, limit in [
            (record, [nested(201)], "200 levels"),
            (record, [circular], "200 levels"),
            (record, ["small", "\u00e9" * 500], "1000 bytes"),
            (record, ["x" * 900] * 3, "2000 bytes"),
            (record.using(partition_key="\u00e9" * 1251), [1], "2500 bytes"),
            (replace(record, name="n" * 2501), [1], "2500 bytes"),
        ]:
            with pytest.raises(ValueError, match=f"must not exceed {limit}: "):
                task.enqueue_many(db.connection, [(one,) for one in arguments_of_tasks])
        with pytest.raises(ValueError, match="must not exceed 2500 bytes: "):
            record.using(unique_key="u" * 2494).enqueue(db.connection)
        record.enqueue(db.connection, "kept")
    pg_ruststream.run_pending(db.connection)
    assert seen == [(("kept",), {})]


@pytest.mark.long
def test_payloads_from_sql(db, record, seen):
    bad = "os.system", "fractions.Fraction", "uuid", {"x": "date"}, None
    for fields in [
        {},
        {"args": VALUES[-2:]},
        *({"args": ["1"], "types": {"args": {"0": t}}} for t in ("decimal", *bad)),
    ]:
        db.execute(
            "SELECT ruststream.publish('ruststream_tasks.task', %s::jsonb, 'default')",
            [json.dumps({"task": "record"} | fields)],
        )
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert [list(args) for args, _ in seen] == [[], VALUES[-2:], [Decimal(1)]]
    assert ['"types"' in message for message in db.failures()] == [True] * len(bad)


@pytest.mark.long
def test_other_rules_for_a_zone_keep_the_instant():
    payload = arguments.encode([datetime.now(BERLIN)], {})
    [at], _ = arguments.decode(payload | {"args": ["2024-01-01T00:00+00:00"]})
    assert repr(at) == repr(datetime(2024, 1, 1, 1, tzinfo=BERLIN))


@pytest.mark.parametrize(
    "function",
    [
        lambda a, *, b=0: None,
        pytest.param(lambda connection, a, *, b=0: None, marks=pytest.mark.long),
        pytest.param(lambda session, a, *, b=0: None, marks=pytest.mark.long),
    ],
)
def test_arguments_must_fit(db, function):
    task = pg_ruststream.task(function)
    pg_ruststream.apply(db.connection)
    with db.connection.transaction():
        with pytest.raises(TypeError, match="do not fit.*missing"):
            task.enqueue(db.connection)
        for item in (1, 2), {"a": 1, "c": 2}, {"a": 1, "connection": 2}:
            with pytest.raises(TypeError, match="do not fit"):
                task.enqueue_many(db.connection, [(1,), item])
        task.enqueue(db.connection, 1, b=2)
    assert db.groups() == ["default"]


@pytest.mark.long
def test_a_decorator_can_supply_arguments(db, seen):
    def send(client, n):
        seen.append((client, n))

    task = pg_ruststream.task(functools.wraps(send)(lambda n: send("client", n)))
    pg_ruststream.apply(db.connection)
    task.enqueue(db.connection, 1)
    pg_ruststream.run_pending(db.connection)
    assert seen == [("client", 1)]
