"""Tasks and handlers, and the decorators that register them."""

import hashlib
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn, Protocol, Self, Unpack, overload

from psycopg import sql

from ..database import callers
from ..database.adapters import execute, sqlstate
from ..logs import printable
from . import (
    arguments,
    debouncing,
    definitions,
    hooks,
    limits,
    replacing,
    schedules,
)
from .definitions import APPLY, MAX_ATTEMPTS, QUEUES, SCHEMA, TABLE
from .options import FunctionOptions, HandlerOptions, TaskOptions
from .running import Delivery, current
from .signatures import WithConnection, WithSession

Function = Callable[..., Any]

# The tasks of a backfill, a refresh or a large update run behind all others.
BULK_PRIORITY = 32767

# The id of a result in Django: the task's id, and a random part from the task's payload.
RESULT_ID = re.compile("(?P<task>[0-9]{1,18})-(?P<token>[0-9a-f]{32})")

# The arguments of one task: by name, or by position.
Arguments = Mapping[str, Any] | tuple[Any, ...]

# PostgreSQL calls a volatile function after the sort, so the ids ascend with the list.
PUBLISH = f"""SELECT CASE WHEN NOT q.coalescing THEN ruststream.publish(
        '{TABLE}'::pg_catalog.regclass, t.payload, q.name, priority => {{}}::integer,
        delay => {{}}::interval, run_at => {{}}::pg_catalog.timestamptz,
        partition_key => {{}}, unique_key => {{}}, headers => {{}}::pg_catalog.jsonb)
        END, q.coalescing
    FROM {QUEUES} AS q, pg_catalog.jsonb_array_elements({{}}::pg_catalog.jsonb)
        WITH ORDINALITY AS t (payload, number)
    WHERE q.name OPERATOR(pg_catalog.=) {{}} ORDER BY t.number"""

# This has the same values and rows.
PUBLISH_MANY = f"""SELECT pg_catalog.unnest(CASE WHEN q.coalescing THEN ARRAY[NULL]
        ELSE ruststream.publish_many('{TABLE}'::pg_catalog.regclass,
            ARRAY(SELECT pg_catalog.jsonb_array_elements(o.payloads)), q.name,
            o.priority, o.delay, o.headers, o.partition_key, o.run_at) END), q.coalescing
    FROM {QUEUES} AS q,
        (VALUES ({{}}::integer, {{}}::interval, {{}}::pg_catalog.timestamptz, {{}}, {{}},
            {{}}::pg_catalog.jsonb, {{}}::pg_catalog.jsonb))
            AS o (priority, delay, run_at, partition_key, unique_key, headers, payloads)
    WHERE q.name OPERATOR(pg_catalog.=) {{}}"""

# Enqueueing must work before the schema is updated, and an error would abort the caller's
# transaction.  Fewer tasks than MANY would not make up for this round trip.
HAS_PUBLISH_MANY = """SELECT true WHERE pg_catalog.has_function_privilege(
    pg_catalog.to_regproc('ruststream.publish_many')::pg_catalog.oid, 'EXECUTE')"""
MANY = 20

CANCEL = f"SELECT ruststream.cancel('{TABLE}'::pg_catalog.regclass, {{}}, {{}})"

# It returns NULL if the task has another token.  An empty text stands for no token.
CANCEL_WITH_TOKEN = f"""SELECT CASE WHEN token OPERATOR(pg_catalog.=) coalesce((
            SELECT t.payload OPERATOR(pg_catalog.->>) 'token' FROM {TABLE} AS t
            WHERE t.id OPERATOR(pg_catalog.=) given.id::bigint), '')
        THEN ruststream.cancel('{TABLE}'::pg_catalog.regclass, id, reason) END
    FROM (VALUES ({{}}, {{}}, {{}})) AS given (token, id, reason)"""

_NO_SUCH_TABLE_OR_SCHEMA = "42P01", "3F000"


@dataclass(frozen=True, kw_only=True)
class Handler:
    """A function that handles the rows of a subscription.  timeout is in seconds."""

    function: Function
    max_attempts: int | None = None
    timeout: float | None = None
    atomic: bool | None = None  # begin() before the call.  None: the adapter decides.
    retry_delay: float | None = None  # seconds before the first retry
    wraps_coroutine: bool = False  # as in Django, whose queries need a thread

    def __post_init__(self) -> None:
        # Otherwise only the worker would notice, and each attempt would fail.
        if not isinstance(self.timeout, int | float | None):
            raise TypeError("timeout takes a number of seconds")
        if not isinstance(self.atomic, bool | None):
            raise TypeError("atomic takes True or False")
        if not isinstance(self.retry_delay, int | float | None):
            raise TypeError("retry_delay takes a number of seconds")
        if self.retry_delay is not None and not self.retry_delay >= 0:
            raise ValueError("retry_delay must be zero or more")

    def attempt_limit(self, is_scheduled: bool = False) -> int | None:
        """Return max_attempts or its default, or None if the subscription decides."""
        return self.max_attempts

    @cached_property
    def is_async(self) -> bool:
        return inspect.iscoroutinefunction(self.function)

    @property
    def has_coroutine(self) -> bool:
        """Return true if the user's code is an async def, even if a def wraps it."""
        return self.is_async or self.wraps_coroutine

    @cached_property
    def first_parameter(self) -> str | None:
        return next(iter(inspect.signature(self.function).parameters), None)

    @property
    def takes_connection(self) -> bool:
        """Return true if the function's first parameter asks for the result of begin()."""
        return self.first_parameter in ("connection", "session")

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function directly."""
        return self.function(*args, **kwargs)

    def opening(self, delivery: Delivery) -> list[sql.Composable]:
        """Return statements with which the transaction begins, before the call."""
        return []

    def call(self, delivery: Delivery, *connection: Any) -> Any:
        """Call the function for a delivery, with the connection if it takes one."""
        return self.function(*connection, delivery.row)


@dataclass(frozen=True, kw_only=True)
class Task[**P](Handler):
    """A function that a worker calls with the arguments of enqueue."""

    name: str
    queue: str = "default"
    priority: int = 0
    run_in: float | timedelta | None = None  # the option "delay"
    run_at: datetime | None = None
    partition_key: str | int | None = None
    unique_key: str | int | None = None
    replace_key: str | int | None = None
    debounce: float | None = None  # the seconds of a window

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.replace_key is not None:
            for other in "partition_key", "unique_key", "debounce":
                if getattr(self, other) is not None:
                    raise ValueError(f"pass either replace_key or {other}")
        if self.debounce is not None:
            debouncing.check(self.debounce)
            if self.unique_key is not None:
                raise ValueError("pass either debounce or unique_key")
            if self.queue == "default":
                object.__setattr__(self, "queue", definitions.DEBOUNCED)

    def attempt_limit(self, is_scheduled: bool = False) -> int:
        if self.max_attempts is not None:
            return self.max_attempts
        return definitions.MAX_SCHEDULED_ATTEMPTS if is_scheduled else MAX_ATTEMPTS

    def check_queue(self, has_coalescing: bool) -> None:
        """Raise ValueError if the task's queue is of the wrong kind."""
        if has_coalescing and self.debounce is None:
            raise ValueError(
                f"queue {self.queue} takes only debounced tasks:"
                f" give {self.name} the option debounce, or another queue"
            )
        if not has_coalescing and self.debounce is not None:
            raise ValueError(
                f"{self.name} has debounce, but queue {self.queue} has no coalescing:"
                " omit the queue, or define and apply one with coalescing=True"
            )

    def call(self, delivery: Delivery, *connection: Any) -> Any:
        args, kwargs = arguments.decode(delivery.row["payload"])
        return self.function(*connection, *args, **kwargs)

    def using(
        self,
        *,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        run_at: datetime | None = None,
        partition_key: str | int | None = None,
        unique_key: str | int | None = None,
        replace_key: str | int | None = None,
    ) -> Self:
        """Return a copy that enqueues with these options.  The others stay as they are.

        Args:
            priority: A smaller number runs first.
            delay: Seconds or a timedelta before the first attempt.
            run_at: The time of the first attempt, with a time zone.
            partition_key: The tasks of one key run one at a time.
            unique_key: enqueue returns None if the function has a task with this key.
            replace_key: enqueue cancels the function's waiting task with this key.

        Raise ValueError for a unique_key on a debounced task, and for a replace_key with
        another key or with debounce.  enqueue raises ValueError if you pass both delay
        and run_at, or if run_at has no time zone.
        """
        options: dict[str, Any] = dict(
            priority=priority,
            partition_key=partition_key,
            unique_key=unique_key,
            replace_key=replace_key,
        )
        options = {k: v for k, v in options.items() if v is not None}
        if delay is not None or run_at is not None:  # Each replaces the other.
            options.update(run_in=delay, run_at=run_at)
        return replace(self, **options)

    def enqueue(
        self, connection: Any, /, *args: P.args, **kwargs: P.kwargs
    ) -> str | None:
        """Add a task in the transaction of a connection or session.

        Workers see the task when you commit, and a rollback removes it.  Return the
        task's id, or None if another task has the same unique key.  Raise LookupError
        if apply has not created the queue yet, and TypeError or ValueError for bad
        arguments.
        """
        return self._publish(connection, [self.payload(args, kwargs)])[0]

    async def enqueue_async(
        self, connection: Any, /, *args: P.args, **kwargs: P.kwargs
    ) -> str | None:
        """Do the same as enqueue, for an async connection or session."""
        return (await self._publish_async(connection, [self.payload(args, kwargs)]))[0]

    def enqueue_many(self, connection: Any, items: Iterable[Arguments]) -> list[str]:
        """Add a task for each dict or tuple of arguments, in one statement.

        Return the ids in the same order.  Raise ValueError if there is a unique_key or a
        replace_key.
        """
        return self._publish(connection, self._payloads(items))

    async def enqueue_many_async(
        self, connection: Any, items: Iterable[Arguments]
    ) -> list[str]:
        """Do the same as enqueue_many, for an async connection or session."""
        return await self._publish_async(connection, self._payloads(items))

    def schedule(
        self,
        connection: Any,
        name: str,
        times: str,
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        time_zone: str = "UTC",
    ) -> None:
        """Enqueue this task at the times of a cron expression, or at an interval.

        The call is a part of the connection's transaction, and replaces an earlier call
        with this name.  Raise the errors of enqueue, and ValueError for an option that
        a scheduled task cannot have.
        """
        payload = self.payload(args, dict(kwargs or {}))
        values = self._schedule_values(name, payload, times, time_zone)
        with _needing_table():
            self._require_queue(callers.query(connection, schedules.SET, values))

    async def schedule_async(
        self,
        connection: Any,
        name: str,
        times: str,
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        time_zone: str = "UTC",
    ) -> None:
        """Do the same as schedule, for an async connection or session."""
        payload = self.payload(args, dict(kwargs or {}))
        values = self._schedule_values(name, payload, times, time_zone)
        with _needing_table():
            rows = await callers.query_async(connection, schedules.SET, values)
        self._require_queue(rows)

    def _schedule_values(
        self,
        name: str,
        payload: dict[str, Any],
        times: str,
        time_zone: str,
        *,
        is_cron: bool = False,
        catch_up: bool = False,
    ) -> callers.Values:
        """Return the values of schedules.SET."""
        _check_subscription_name(name)
        if isinstance(self, Cron) and not is_cron:
            raise TypeError(
                f"{self.name} has the schedule of cron: define it with task"
            )
        options = {
            "delay": self.run_in,
            "run_at": self.run_at,
            "partition_key": self.partition_key,
            "unique_key": self.unique_key,
            "replace_key": self.replace_key,
            "debounce": payload.get("debounce"),
        }
        for option, value in options.items():
            if value is not None:
                raise ValueError(
                    f"the schedule {name} sets the time and key of its tasks: omit {option}"
                )
        row = [name, str(is_cron), str(self.priority), _json(payload)]
        return [*row, times, time_zone, str(catch_up), self.queue]

    def delay(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise a TypeError that names the replacement for this method of Celery."""
        raise TypeError(
            f"{self.name} needs your transaction: call enqueue(connection, ..),"
            " or using(delay=60).enqueue(connection, ..) to run it later"
        )

    apply_async = delay

    @cached_property
    def _signature(self) -> inspect.Signature:
        # Another decorator may supply arguments, so the wrapped function proves nothing.
        return inspect.signature(self.function, follow_wrapped=False)

    def check(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError if a worker could not call the function with these arguments."""
        try:
            self._signature.bind(*self.supplied(), *args, **kwargs)
        except TypeError as error:
            raise TypeError(
                f"the arguments do not fit the task {self.name}: {error}."
                " Pass your connection, and then the task's own arguments."
                " A schedule takes them as args and kwargs"
            ) from None

    def _accepts(self, count: int) -> bool:
        """Return true if a worker can call the function with this many arguments."""
        try:
            self._signature.bind(*self.supplied(), *[None] * count)
        except TypeError:
            return False
        return True

    def payload(self, args: Sequence[Any], kwargs: Any) -> dict[str, Any]:
        """Return the payload of a new task."""
        self.check(args, kwargs)
        limits.TASK_NAME.checked(self.name)
        payload = {"task": self.name, **arguments.encode(args, kwargs)}
        if self.debounce is not None:
            key = self.partition_key
            if key is None:
                all_args = [*self.supplied(), *args]
                key = debouncing.digest(self.function, all_args, kwargs)
            key = f"{self.name} {key}"
            limits.PARTITION_KEY.checked(key)
            payload["debounce"] = debouncing.field(key, self.debounce)
        return payload

    def supplied(self) -> list[None]:
        """Return a placeholder for each first argument that the worker supplies."""
        return [None] if self.takes_connection else []

    def _payloads(self, items: Iterable[Arguments]) -> list[Any]:
        for key in "unique_key", "replace_key":
            if getattr(self, key) is not None:
                raise ValueError(f"a {key} belongs to one task: call enqueue for each")
        return [self.payload(*split(item)) for item in items]

    def _publish(self, connection: Any, payloads: list[Any]) -> list[Any]:
        call = hooks.Call("enqueue", self.name, self.queue)
        with hooks.around(call), _needing_table():
            values = self._values(payloads, call.headers)
            statement = self._statement()
            if self.debounce is None and len(payloads) >= MANY:
                if callers.query(connection, HAS_PUBLISH_MANY, []):
                    statement = PUBLISH_MANY
            rows = callers.query(connection, statement, values)
            return self._ids(payloads, rows)

    async def _publish_async(self, connection: Any, payloads: list[Any]) -> list[Any]:
        call = hooks.Call("enqueue", self.name, self.queue)
        with hooks.around(call), _needing_table():
            values = self._values(payloads, call.headers)
            statement = self._statement()
            if self.debounce is None and len(payloads) >= MANY:
                if await callers.query_async(connection, HAS_PUBLISH_MANY, []):
                    statement = PUBLISH_MANY
            rows = await callers.query_async(connection, statement, values)
            return self._ids(payloads, rows)

    def _statement(self) -> str:
        if self.replace_key is not None:
            return replacing.PUBLISH
        return PUBLISH if self.debounce is None else debouncing.PUBLISH

    def _values(self, payloads: list[Any], headers: dict[str, str]) -> callers.Values:
        """Return the values of PUBLISH.  An error here spares the caller's transaction."""
        if self.run_at is not None and self.run_in is not None:
            raise ValueError("pass either delay or run_at")
        if self.run_at is not None and self.run_at.utcoffset() is None:
            raise ValueError("run_at needs a time zone, as in datetime.now(UTC)")
        delay = self.run_in
        if isinstance(delay, str):
            raise TypeError("delay takes seconds or a timedelta")
        if isinstance(delay, timedelta):
            delay = delay.total_seconds()
        partition_key = None if self.partition_key is None else str(self.partition_key)
        if self.replace_key is not None:
            partition_key = f"{self.name} {self.replace_key}"
        # Without the name, the mail for user 7 would suppress the invoice for order 7.
        unique_key = (
            None if self.unique_key is None else f"{self.name} {self.unique_key}"
        )
        return [
            str(self.priority),
            None if delay is None else f"{delay:f} s",
            None if self.run_at is None else self.run_at.isoformat(),
            limits.PARTITION_KEY.checked(partition_key),
            limits.UNIQUE_KEY.checked(unique_key),
            limits.HEADERS.checked(_json(headers) if headers else None),
            _payloads_json(payloads),
            self.queue,
        ]

    def _ids(self, payloads: list[Any], rows: list[Any]) -> list[Any]:
        if payloads:
            self._require_queue(rows)
            # Another release or service may have applied the queue.
            self.check_queue(has_coalescing=rows[0][1])
        return [row[0] for row in rows]

    def _require_queue(self, rows: list[Any]) -> None:
        """Raise LookupError if a statement that selects from the queues returned no row."""
        if not rows:
            raise LookupError(f"queue {self.queue} is missing: {APPLY}")

    def create_publisher(
        self, connection: Any, key_type: str, condition: str = "true"
    ) -> str:
        """Create a handler for ruststream.on_change that enqueues this task for a key.

        Return its signature.  The condition is SQL, in which $1 is the key.
        """
        priority = sql.SQL(
            "CASE pg_catalog.current_setting('ruststream_session.bulk', true)"
            " WHEN 'on' THEN {} ELSE {} END"
        ).format(BULK_PRIORITY, self.priority)
        # The tasks of one key run in turn, or an older result could replace a newer one.
        key = sql.SQL("{} || $1::text").format(f"{self.name} ")
        # Functions in other schemas could match the arguments better than variadic ones.
        body = sql.SQL(
            f"SELECT ruststream.publish('{TABLE}'::regclass, pg_catalog.jsonb_build_object("
            "'task', {}, 'args', pg_catalog.jsonb_build_array($1)), {}, {},"
            " partition_key => {}) WHERE {}"
        ).format(self.name, self.queue, priority, key, sql.SQL(condition))
        _check_subscription_name(self.name)
        digest = hashlib.sha256(self.name.encode()).hexdigest()[:16]
        signature = f"{SCHEMA}.publish_{digest}({key_type})"
        create = sql.SQL(
            "CREATE OR REPLACE FUNCTION {} RETURNS void LANGUAGE sql AS {}"
        )
        execute(
            connection, create.format(sql.SQL(signature), body.as_string(connection))
        )
        return signature


def split(item: Arguments) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the args and kwargs for an item of enqueue_many."""
    if isinstance(item, Mapping):
        return (), dict(item)
    if isinstance(item, tuple):
        return item, {}
    raise TypeError("pass a dict or a tuple of arguments for each task")


def _check_subscription_name(name: str) -> None:
    if len(name.encode()) > 63:
        raise ValueError(f"the name {name} exceeds 63 bytes, so pass another")


@contextmanager
def _needing_table() -> Iterator[None]:
    """Turn the error of a statement that runs before the first apply into LookupError."""
    try:
        yield
    except Exception as error:
        if sqlstate(error) in _NO_SUCH_TABLE_OR_SCHEMA:
            raise LookupError(f"the table of tasks is missing: {APPLY}") from error
        raise


def _json(value: Any) -> str:
    # A database with the encoding SQL_ASCII refuses escapes for other characters.
    return json.dumps(value, allow_nan=False, ensure_ascii=False)


def _payloads_json(payloads: list[Any]) -> str:
    """Return the payloads as a JSON array, or raise ValueError if they are too large."""
    text = _json(payloads)
    # Even with four bytes for each character, no payload of a short text is too large.
    if 4 * len(text) > limits.PAYLOAD.most:
        for payload in payloads:
            limits.PAYLOAD.checked(_json(payload))
        limits.PAYLOADS.checked(text)
    return text


def _cancellation(id: str | int, reason: str | None) -> tuple[str, callers.Values]:
    """Return the statement for cancel, and its values.  Raise ValueError for a bad id."""
    if parts := RESULT_ID.fullmatch(str(id)):
        return CANCEL_WITH_TOKEN, [parts["token"], parts["task"], reason]
    attempt = current.get()
    if isinstance(id, int) or (attempt and attempt.delivery.id == id):
        return CANCEL, [str(int(id)), reason]
    # A browser could otherwise avoid the check by omitting the random part.
    return CANCEL_WITH_TOKEN, ["", str(int(id)), reason]


def _is_cancelled(id: str | int, rows: list[Any]) -> bool:
    """Return the result of cancel from the rows of its statement."""
    [(is_cancelled,)] = rows
    if is_cancelled is None and not RESULT_ID.fullmatch(str(id)):
        raise ValueError(
            f"{id!r} lacks the random part: pass the whole id of the result,"
            " or an int if you trust the id"
        )
    return bool(is_cancelled)


def cancel(connection: Any, id: str | int, reason: str | None = None) -> bool:
    """Cancel a waiting, running or dead task, in the transaction of a connection or session.

    Return false if there is no such task.  If the result is true and you commit, the
    task's own transaction can no longer commit.

    For a task of Django, pass the id of its result, or the task's id as an int.  Return
    false if the random part is wrong, and raise ValueError if a string lacks that part.
    """
    with _needing_table():
        rows = callers.query(connection, *_cancellation(id, reason))
    return _is_cancelled(id, rows)


async def cancel_async(
    connection: Any, id: str | int, reason: str | None = None
) -> bool:
    """Do the same as cancel, for an async connection or session."""
    with _needing_table():
        rows = await callers.query_async(connection, *_cancellation(id, reason))
    return _is_cancelled(id, rows)


def unschedule(connection: Any, name: str) -> bool:
    """Delete a task's schedule, in the transaction of a connection or session.

    Return false if Task.schedule has not created a schedule with this name.  If the
    schedule has already enqueued a task, that task still runs.
    """
    with _needing_table():
        return callers.query(connection, schedules.DELETE, [name])[0][0]


async def unschedule_async(connection: Any, name: str) -> bool:
    """Do the same as unschedule, for an async connection or session."""
    with _needing_table():
        return (await callers.query_async(connection, schedules.DELETE, [name]))[0][0]


class InTurn(Task):
    """A task that never overlaps with another of its partition key."""

    def opening(self, delivery: Delivery) -> list[sql.Composable]:
        # The key alone is not enough with workers_per_key, or after a lost lease.
        lock = sql.SQL(
            "SELECT pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended({}, 0))"
        )
        return [lock.format(f"{TABLE} turn {delivery.row['partition_key']}")]


@dataclass(frozen=True, kw_only=True)
class Cron(Task):
    """A task whose optional argument is the scheduled time."""

    explicit_options: frozenset[str]  # set_cron_defaults does not change these.

    @cached_property
    def takes_time(self) -> bool:
        """Return true if the function expects the time, unlike f() and f(days=30)."""
        if not (self._accepts(0) and self._accepts(1)):
            return self._accepts(1)
        # A decorator's wrapper often accepts anything, so look at the wrapped function.
        parameters = list(inspect.signature(self.function).parameters.values())
        own = parameters[len(self.supplied()) :]
        if not own or own[0].kind in (own[0].KEYWORD_ONLY, own[0].VAR_KEYWORD):
            return False
        return own[0].name == "at" or own[0].default is inspect.Parameter.empty

    def call(self, delivery: Delivery, *connection: Any) -> Any:
        if not self.takes_time:
            return self.function(*connection)
        at = datetime.fromisoformat(delivery.row["payload"]["args"][0])
        return self.function(*connection, at)


#: The tasks by name, and the handlers of other queues by subscription.
tasks: dict[str, Task] = {}
handlers: dict[str, Handler] = {}

#: Functions that return the task for a name that is not registered, or None.  The second
#: argument says whether they may import a module.
finders: list[Callable[[str, bool], Task | None]] = []

#: For each class of a framework's tasks, a function that returns the equivalent Task.
converters: dict[type, Callable[[Any], Task]] = {}

# The defaults of cron, which set_cron_defaults replaces.
_cron_time_zone = "UTC"
_cron_options: dict[str, Any] = {}


def name_of(function: Function) -> str:
    """Return module.function, also if the module runs as a script."""
    module = function.__module__
    if module == "__main__":
        main = sys.modules[module]
        file = getattr(main, "__file__", module)
        module = main.__spec__.name if main.__spec__ else Path(file).stem
    return f"{module}.{getattr(function, '__qualname__', '<callable>')}"


def _is_same(old: Function, new: Function) -> bool:
    """Return true for the copies of a function whose module was imported twice."""
    # Lambdas, and wrappers without functools.wraps, share a name that contains "<".
    return name_of(old) == name_of(new) and "<" not in name_of(new)


def register(new: Task) -> Task:
    """Make a task known to workers, and its queue to apply."""
    if new.debounce is not None and type(new) is not Task:
        raise TypeError("cron, on_change and each do not take debounce")
    old = tasks.get(new.name)
    if old and not _is_same(old.function, new.function):
        raise ValueError(f"two tasks have the name {new.name}, so pass another")
    definitions.add_settings(new.queue, max_attempts=new.attempt_limit())
    tasks[new.name] = new
    return new


class UnknownTask(LookupError):
    """This process lacks a task's function, which another release may have."""


def find(name: str, may_import: bool = True) -> Task:
    """Return the task with this name, or raise LookupError."""
    try:
        answers = (finder(name, may_import) for finder in finders)
        found = tasks.get(name) or next(filter(None, answers), None)
    except SystemExit as error:  # It would end the worker's thread.
        raise LookupError(
            f"the import of the task {printable(name)} called exit"
        ) from error
    if not found:
        raise UnknownTask(
            f"the worker has not imported the task {printable(name)}:"
            " import its module in the worker's module, or in a tasks.py with Django,"
            " and restart the worker"
        )
    return found


class Decorator(Protocol):
    """The result of task(**options), for type checkers."""

    @overload
    def __call__[**P](self, function: WithConnection[P], /) -> Task[P]: ...

    @overload
    def __call__[**P](self, function: WithSession[P], /) -> Task[P]: ...

    @overload
    def __call__[**P](self, function: Callable[P, Any], /) -> Task[P]: ...


@overload
def task[**P](function: WithConnection[P], /) -> Task[P]: ...


@overload
def task[**P](function: WithSession[P], /) -> Task[P]: ...


@overload
def task[**P](function: Callable[P, Any], /) -> Task[P]: ...


@overload
def task(**options: Unpack[TaskOptions]) -> Decorator: ...


def task(function: Function | None = None, /, **options: Unpack[TaskOptions]) -> Any:
    """Turn a function into a Task, which you can enqueue.

    Args:
        name: Identifies the function in stored tasks.  By default, module.function.
        queue: By default, "default", or "debounced" for a task with debounce.
        atomic: Begin the task's transaction before the call.  By default, False, or
            in Django the option of the default backend.  A function whose first
            parameter is connection or session is always atomic.
        max_attempts: The failed attempts after which the task is dead.  By default, 20,
            or 10 if a schedule has enqueued the task.  In Django, the default does not
            retry a task that has committed a write.
        retry_delay: Seconds before the first retry.  By default, the queue's setting.
        timeout: Seconds after which the worker stops and fails an attempt.  By
            default, there is no limit.
        priority: A smaller number runs first.  By default, 0.
        delay: Seconds or a timedelta before the first attempt.  By default, none.
        run_at: The time of the first attempt, with a time zone, instead of delay.
        partition_key: The tasks of one key run one at a time.  By default, none.
        unique_key: enqueue returns None if the function has a task with this key,
            even a finished one.  By default, none.
        replace_key: enqueue cancels the function's waiting task with this key.  By
            default, none.
        debounce: Equal calls within a window of this many seconds run once.  By
            default, each call runs.

    Raise TypeError for an unknown option, or if atomic, retry_delay, timeout or debounce
    has the wrong type.  Raise ValueError if another function has the name, if
    retry_delay or debounce is out of range, or if you combine debounce with unique_key,
    or replace_key with another key or with debounce.
    """

    def decorate(function: Function) -> Task:
        named: dict[str, Any] = {"name": name_of(function), **options}
        if "delay" in named:
            named["run_in"] = named.pop("delay")
        return register(Task(function=function, **named))

    return decorate(function) if function else decorate


def set_cron_defaults(time_zone: str, **options: Any) -> None:
    """Give cron the defaults of a project, also for functions that it has decorated."""
    global _cron_time_zone, _cron_options
    _cron_time_zone, _cron_options = time_zone, options
    for name, old in tasks.items():
        if isinstance(old, Cron):
            inherited = options.keys() - old.explicit_options
            new = tasks[name] = replace(old, **{key: options[key] for key in inherited})
            definitions.add_settings(new.queue, max_attempts=new.attempt_limit())


def _as_task(target: Any) -> Task:
    """Return the equivalent Task for a framework's task.  Return a Task unchanged."""
    for kind, convert in converters.items():
        if isinstance(target, kind):
            return convert(target)
    return target


@dataclass(frozen=True)
class _CronStep:
    """The step of apply that creates a schedule of cron."""

    name: str
    times: str
    time_zone: str | None
    catch_up: bool
    task_name: str
    # If a module is imported twice, its steps are equal although its tasks are not.
    target: Any = field(compare=False)

    def __call__(self, connection: Any) -> None:
        own = _as_task(self.target)  # A later decorator may have added options.
        if isinstance(own, Cron):
            payload = {"task": own.name}
        else:
            find(own.name)  # Fail now if a worker could not import the task.
            payload = own.payload((), {})
        values = own._schedule_values(
            self.name,
            payload,
            self.times,
            _cron_time_zone if self.time_zone is None else self.time_zone,
            is_cron=True,
            catch_up=self.catch_up,
        )
        callers.query(connection, schedules.SET, values)


def _refuse_generator(own: Task) -> None:
    """Raise TypeError if calling the task's function would not run its body."""
    function = own.function
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"cron cannot run the generator {own.name}: remove yield")


def _new_cron(function: Function, options: FunctionOptions) -> Task:
    """Register a function of cron.  Raise TypeError if a worker could not call it."""
    named: dict[str, Any] = {"name": name_of(function), **_cron_options, **options}
    new = Cron(function=function, explicit_options=frozenset(options), **named)
    _refuse_generator(new)
    if not new._accepts(0) and not new._accepts(1):
        raise TypeError(
            f"cron passes only the time to {new.name}, by position:"
            " give the other parameters defaults"
        )
    if "at" in new._signature.parameters and not new.takes_time:
        raise TypeError(
            f"cron passes the time to {new.name} by position:"
            " put at first, or directly after connection or session"
        )
    return register(new)


def _check_for_cron(own: Task, options: FunctionOptions) -> None:
    """Raise TypeError unless cron can schedule an existing task with these options."""
    _refuse_generator(own)
    if extra := sorted(options.keys() - {"name"}):
        raise TypeError(f"{own.name} is already a task: give {extra[0]} to that task")
    if not isinstance(own, Cron) and not own._accepts(0):
        raise TypeError(
            f"cron passes no arguments to the task {own.name}:"
            " give the parameters defaults, or call the task's method schedule"
        )


class CronDecorator(Protocol):
    """The result of cron, for type checkers.  A task keeps its type."""

    @overload
    def __call__[**P](self, target: Task[P], /) -> Task[P]: ...

    @overload
    def __call__(self, target: Function, /) -> Task: ...

    @overload
    def __call__[T](self, target: T, /) -> T: ...


def cron(
    schedule: str,
    *,
    time_zone: str | None = None,
    catch_up: bool = False,
    **options: Unpack[FunctionOptions],
) -> CronDecorator:
    """Run function(connection, at) at the scheduled times.  Each parameter is optional.

    Above @task, enqueue that task without arguments.  The task keeps its own options, so
    pass only time_zone, catch_up and name.

    In Django, time_zone defaults to TIME_ZONE.  The OPTIONS of the default backend
    replace the defaults of atomic, max_attempts and timeout.

    Args:
        schedule: A cron expression such as "0 3 * * *", or an interval such as "5 min".
        time_zone: The zone of the cron expression, such as "Europe/Berlin".  By
            default, UTC.
        catch_up: After an outage, run each missed time instead of only the latest.
        name: Names the schedule and its tasks.  By default, module.function.
        queue: By default, "default".
        atomic: Begin the task's transaction before the call, as for task.
        max_attempts: The failed attempts after which a run is dead.  By default, 10.
        retry_delay: Seconds before the first retry.  By default, the queue's setting.
        timeout: Seconds after which the worker stops and fails an attempt.  By
            default, there is no limit.
        priority: A smaller number runs first.  By default, 0.

    Raise the errors of task.  Also raise TypeError if the function is a generator or
    needs other arguments, and ValueError if another schedule has the name.  apply creates
    the schedule, and fails if the schedule or the time zone is invalid, or if the name
    exceeds 63 bytes.
    """

    def decorate(target: Any) -> Any:
        if isinstance(target, (Task, *converters)):
            own = _as_task(target)
            _check_for_cron(own, options)
            # In Django, the task may have another backend, which defines no queues.
            definitions.add_settings(own.queue, max_attempts=own.attempt_limit())
        else:
            own = target = _new_cron(target, options)
        name = options.get("name", own.name)
        step = _CronStep(name, schedule, time_zone, catch_up, own.name, target)
        if definitions.steps.get(f"cron {name}", step) != step:
            raise ValueError(f"two schedules have the name {name}, so pass another")
        definitions.steps[f"cron {name}"] = step
        return target

    return decorate


def handler(
    subscription: str, **options: Unpack[HandlerOptions]
) -> Callable[[Function], Handler]:
    """Serve an existing subscription with function(connection, row) or function(row).

    atomic, max_attempts, retry_delay and timeout work as for task, but by default the
    subscription decides about retries.  Raise ValueError if another function serves
    the subscription.
    """

    def decorate(function: Function) -> Handler:
        old = handlers.get(subscription)
        if old and not _is_same(old.function, function):
            raise ValueError(f"two functions serve the subscription {subscription}")
        handlers[subscription] = Handler(function=function, **options)
        return handlers[subscription]

    return decorate
