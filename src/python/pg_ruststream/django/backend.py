"""The backend for Django's task interface."""

import inspect
import json
import os
import secrets
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from importlib import import_module
from typing import Any, Self, Unpack

from asgiref.sync import sync_to_async
from django import tasks as interface
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection as wrapper
from django.db import transaction
from django.tasks import base, exceptions, signals
from django.tasks.backends.base import BaseTaskBackend
from django.utils import timezone

from ..api import debouncing, definitions, tasks
from ..api.options import DjangoOptions
from ..api.outcomes import DeadLetter
from ..api.running import delivery
from ..execution import results
from . import immediate
from .adapter import call

# The options of the library that Django has too, with their names there.
_IN_DJANGO = {"queue": "queue_name", "priority": "priority", "run_at": "run_after"}

# The fields of the library's Task that `options` has set, by the function's path.  They
# are not in our Task, because a task of another backend can move here with using.
_fields: dict[str, dict[str, Any]] = {}

# The paths of these functions by the name in their payloads, which is an option too.
_paths: dict[str, str] = {}

# The results of find by name, each after the task and the OPTIONS that it was made from.
_found: dict[str, tuple[Any, tasks.Task]] = {}


@dataclass(frozen=True, kw_only=True)
class Task(base.Task):
    """A task of Django with the library's ways to enqueue."""

    partition_key: str | None = None
    unique_key: str | None = None
    replace_key: str | None = None
    run_in: float | timedelta | None = None  # the option "delay"

    def using(
        self,
        *,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | None = None,
        backend: str | None = None,
        partition_key: str | int | None = None,
        unique_key: str | int | None = None,
        replace_key: str | int | None = None,
        delay: float | timedelta | None = None,
    ) -> Self:
        """Return a copy that enqueues with these options.  The others stay as they are.

        Args:
            priority: From -100 to 100.  In Django, a larger number runs first.
            queue_name: One of the backend's QUEUES.
            run_after: The time of the first attempt.
            backend: An alias in the setting TASKS.
            partition_key: The tasks of one key run one at a time.
            unique_key: enqueue returns None if the function has a task with this key.
            replace_key: enqueue cancels the function's waiting task with this key.
            delay: Seconds or a timedelta before the first attempt.

        Raise ValueError if you pass both delay and run_after.  Django raises its own
        errors for the first four options.
        """
        keys = {
            "partition_key": partition_key,
            "unique_key": unique_key,
            "replace_key": replace_key,
        }
        changes: dict[str, Any] = {k: str(v) for k, v in keys.items() if v is not None}
        if delay is not None:
            if run_after:
                raise ValueError("pass either delay or run_after")
            changes.update(run_in=delay, run_after=None)
        copy = super().using(
            priority=priority,
            queue_name=queue_name,
            run_after=run_after,
            backend=backend,
        )
        return replace(copy, **changes)

    def enqueue_many(self, items: Iterable[tasks.Arguments]) -> list[Any]:
        """Add a task for each dict or tuple of arguments, in one statement.

        Return the results in the same order.  Raise ValueError if there is a unique_key
        or a replace_key.
        """
        return self.get_backend().enqueue_many(self, items)

    async def aenqueue_many(self, items: Iterable[tasks.Arguments]) -> list[Any]:
        """Do the same as enqueue_many, in async code."""
        return await sync_to_async(self.enqueue_many)(items)

    def schedule(self, connection: Any, name: str, times: str, **options: Any) -> None:
        """Enqueue this task at the given times, as pg_ruststream.Task.schedule does.

        The default of time_zone is the setting TIME_ZONE.
        """
        own = self.get_backend()._publisher(self)
        options.setdefault("time_zone", _time_zone())
        # Refuse the same arguments as enqueue.
        for key in options.keys() & {"args", "kwargs"}:
            options[key] = base.normalize_json(options[key])
        with transaction.mark_for_rollback_on_error():
            own.schedule(connection, name, times, **options)


def _time_zone() -> str:
    """Return the default zone of schedules.  Without USE_TZ, TIME_ZONE can be None."""
    return settings.TIME_ZONE or "UTC"


def options[T: base.Task](**given: Unpack[DjangoOptions]) -> Callable[[T], T]:
    """Give a task of Django the options of pg_ruststream.task.  Put this above @task.

    Args:
        name: Identifies the function in stored tasks.  By default, module.function.
        atomic: Commit the task's writes together with its completion.  By default,
            the value in the backend's OPTIONS, or False.
        max_attempts: The failed attempts after which the task is dead.  By default,
            the value in OPTIONS, or else 20, or 10 if a schedule has enqueued the task.
            Without a value, the worker does not retry a task that has committed a write.
        timeout: Seconds after which the worker stops and fails an attempt.  By
            default, the value in OPTIONS, or no limit.
        retry_delay: Seconds before the first retry.  By default, the queue's setting.
        delay: Seconds or a timedelta before the first attempt.  By default, none.
        partition_key: The tasks of one key run one at a time.  By default, none.
        unique_key: enqueue returns None if the function has a task with this key,
            even a finished one.  By default, none.
        replace_key: enqueue cancels the function's waiting task with this key.  By
            default, none.
        debounce: Equal calls within a window of this many seconds run once.  By
            default, each call runs.

    Raise the errors of pg_ruststream.task.  Also raise TypeError for queue, priority
    and run_at, because Django has its own options for them, or if this is below @task.
    """
    values: dict[str, Any] = dict(given)
    for ours, theirs in _IN_DJANGO.items():
        if ours in values:
            raise TypeError(f"options takes no {ours}: use Django's own {theirs}")
    if "delay" in values:
        values["run_in"] = values.pop("delay")

    def decorate(task: T) -> T:
        if not isinstance(task, base.Task):
            raise TypeError("put @options above Django's @task")
        path, backend = task.module_path, task.get_backend()
        own: tasks.Task = tasks.Task(function=task.func, **_fields_of(task) | values)
        if own.name in tasks.tasks or _paths.setdefault(own.name, path) != path:
            raise ValueError(f"two tasks have the name {own.name}, so pass another")
        _fields.setdefault(path, {}).update(values)
        _found.clear()
        if isinstance(backend, Backend):
            for queue in sorted(backend.queues):  # using can choose any of them.
                definitions.add_settings(queue, max_attempts=own.attempt_limit())
            if own.queue == definitions.DEBOUNCED:  # QUEUES need not list it.
                known = definitions.queues.get(own.queue, {})
                # Coalescing excludes an order, so the backend's choice does not apply.
                shared: dict[str, Any] = backend.queue_settings() | {"ordered": False}
                definitions.add_settings(own.queue, **shared | known)
                definitions.add_settings(own.queue, max_attempts=own.attempt_limit())
        return task

    return decorate


def _fields_of(task: Any) -> dict[str, Any]:
    """Return the fields of the library's Task: from the backend, options and using."""
    defaults = task.get_backend().options
    fields = {
        "name": task.module_path,
        "queue": task.queue_name,
        "priority": -task.priority,  # Django runs the larger number first.
        "atomic": defaults.get("atomic", False),
        "max_attempts": defaults.get("max_attempts"),
        "timeout": defaults.get("timeout"),
    } | _fields.get(task.module_path, {})
    for name in "partition_key", "unique_key", "replace_key", "run_in":
        # A task that was defined for another backend lacks these.
        if (value := getattr(task, name, None)) is not None:
            fields[name] = value
    if task.run_after:
        # Without USE_TZ, a difference of local times would ignore a change of the clocks.
        seconds = task.run_after.timestamp() - timezone.now().timestamp()
        fields["run_in"] = max(seconds, 0)
    return fields


@dataclass(frozen=True, kw_only=True)
class _WithResult(tasks.Task):
    """A task of the library whose payload asks the worker to keep its result.

    The payload's field "token" is the random part of the result's id.
    """

    result: dict[str, Any] | None
    takes_context: bool

    def supplied(self) -> list[None]:
        return [None] if self.takes_context else []

    def check(self, args: Any, kwargs: Any) -> None:
        """Accept any arguments, as Django's other backends do."""

    def payload(self, args: Any, kwargs: Any) -> dict[str, Any]:
        fields = super().payload(args, kwargs) | {"token": secrets.token_hex(16)}
        return fields | {"result": self.result} if self.result else fields


def _convert(task: Any) -> tasks.Task:
    """Return the library's task that builds the payloads for a task of Django."""
    # A task that was defined for another backend has no key.
    key = getattr(task, "partition_key", None)
    using = {
        "backend": task.backend,
        "queue_name": task.queue_name,
        "priority": task.priority,
        "run_after": task.run_after and task.run_after.isoformat(),
    } | ({} if key is None else {"partition_key": str(key)})
    return _WithResult(
        function=task.func,
        takes_context=task.takes_context,
        result=using if task.get_backend().supports_get_result else None,
        **_fields_of(task),
    )


# This cannot wait for register, because a module of models may import a cron.
tasks.converters[base.Task] = _convert


class Backend(BaseTaskBackend):
    """Adds tasks in the caller's transaction.

    OPTIONS has atomic, max_attempts, timeout, retention, and the settings of a queue.
    """

    task_class = Task
    supports_async_task = True
    supports_defer = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if not any(name.startswith(__package__) for name in settings.INSTALLED_APPS):
            raise ImproperlyConfigured('Add "pg_ruststream.django" to INSTALLED_APPS.')
        if not self.queues:
            raise ImproperlyConfigured(f'List the QUEUES of TASKS["{alias}"].')
        if not isinstance(self.options.get("atomic", False), bool):
            raise ImproperlyConfigured("Set the option atomic to True or False.")

    @property
    def supports_get_result(self) -> bool:
        return definitions.table.get("retention") != timedelta()

    def queue_settings(self) -> dict[str, Any]:
        """Return the settings that OPTIONS gives to each queue."""
        own = "atomic", "timeout", "retention"
        options = {k: v for k, v in self.options.items() if k not in own}
        # Tasks of Django are not registered, so only this raises the queue's limit.
        options.setdefault("max_attempts", definitions.MAX_ATTEMPTS)
        return options

    def define_queues(self) -> None:
        """Make the queues known to migrate and to the worker."""
        if "retention" in self.options:
            definitions.retention(self.options["retention"])
        for name in sorted(self.queues):
            definitions.add_settings(name, **self.queue_settings())

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Return the TaskResult of a new task, or None if its unique key is taken."""
        own = self._publisher(task)
        result = _result(task, "", args, kwargs, attempts=0)
        payload = own.payload(result.args, result.kwargs)
        return self._publish(own, [result], [payload])[0]

    def enqueue_many(self, task: Any, items: Iterable[tasks.Arguments]) -> list[Any]:
        """Return the TaskResults of a new task for each dict or tuple of arguments."""
        own = self._publisher(task)
        new = [_result(task, "", *tasks.split(item), attempts=0) for item in items]
        # A TaskResult has converted its arguments to JSON values.
        payloads = own._payloads([r.kwargs or tuple(r.args) for r in new])
        return self._publish(own, new, payloads)

    def _publish(
        self, own: tasks.Task, new: list[Any], payloads: list[Any]
    ) -> list[Any]:
        """Add the tasks of new TaskResults.  Return these, with None for a taken key."""
        # An immediate task must follow the signal, and its error must cause no rollback.
        with immediate.holding():
            with transaction.mark_for_rollback_on_error():
                ids = own._publish(wrapper, payloads)
            announced = [
                None if id is None else self._announce(result, id, payload)
                for result, id, payload in zip(new, ids, payloads)
            ]
        if immediate.is_on() and self.supports_get_result:
            for result in new:
                result.refresh()
        return announced

    def _announce(self, result: Any, id: str, payload: dict[str, Any]) -> Any:
        """Give a new TaskResult its id, send Django's signal, and return the result."""
        object.__setattr__(result, "id", _result_id(id, payload))
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _publisher(self, task: Any) -> tasks.Task:
        """Return the library's task that enqueues a task of Django."""
        self.validate_task(task)
        if not _import(task.module_path):
            raise LookupError(f"a worker cannot import the task {task.module_path}")
        return _convert(task)

    def get_result(self, result_id: str) -> Any:
        if not self.supports_get_result:
            return super().get_result(result_id)
        return _read(result_id)


def _result_id(task_id: str, payload: dict[str, Any]) -> str:
    """Return the id of a task's result.  A task that SQL has published has no token."""
    return f"{task_id}-{payload['token']}" if "token" in payload else task_id


def _read_row(id: str, result_id: str) -> dict[str, Any]:
    """Return a task's row of results.READ, or raise TaskResultDoesNotExist(result_id)."""
    if immediate.is_on():
        row = immediate.rows.get(id)
    else:
        with wrapper.cursor() as cursor:
            cursor.execute(results.READ, [id])
            row = dict(zip([c[0] for c in cursor.description], cursor.fetchone() or []))
    if not row:
        raise exceptions.TaskResultDoesNotExist(result_id)
    return row


def _read(id: str) -> Any:
    """Return the stored TaskResult, or raise TaskResultDoesNotExist."""
    parts = tasks.RESULT_ID.fullmatch(str(id))
    if not parts:
        raise exceptions.TaskResultDoesNotExist(id)
    row = _read_row(parts["task"], id)
    payload, enqueued_at = json.loads(row["payload"]), row["published_at"]
    if not secrets.compare_digest(parts["token"], payload.get("token", "")):
        raise exceptions.TaskResultDoesNotExist(id)
    # A replaced task has not failed.  It shares the delivery of its successor.
    while "debounce" in payload and (newer := debouncing.successor(row)):
        row = _read_row(newer, id)
    task = _import(payload["task"])
    if not task:
        raise exceptions.TaskResultDoesNotExist(f"{id}: {payload['task']!r} is gone")
    using = payload["result"]
    if using["run_after"]:
        using["run_after"] = datetime.fromisoformat(using["run_after"])
    times = row["attempted_at"] or []
    result = base.TaskResult(
        task=task.using(**using),
        id=str(id),
        status=base.TaskResultStatus(row["status"]),
        enqueued_at=enqueued_at,
        started_at=times[0] if times else None,
        last_attempted_at=times[-1] if times else None,
        finished_at=row["processed_at"],
        args=payload["args"],
        kwargs=payload["kwargs"],
        backend=using["backend"],
        errors=_errors(row),
        worker_ids=["ruststream"] * len(times),
    )
    object.__setattr__(
        result, "_return_value", json.loads(row["return_value"] or "null")
    )
    return result


def _errors(row: dict[str, Any]) -> list[Any]:
    """Return the TaskErrors of a row of results.READ."""
    errors = [json.loads(text) for text in row["errors"] or []]
    # No worker records the end after a cancel, or after a crash in the last attempt.
    if row["status"] == "FAILED" and not any(error["is_last"] for error in errors):
        kind = "DeadLetter" if row["outcome"] == "dead" else "Discard"
        errors.append({"class": f"pg_ruststream.{kind}", "traceback": row["reason"]})
    return [
        base.TaskError(exception_class_path=e["class"], traceback=e["traceback"])
        for e in errors
    ]


def _storable(value: Any) -> Any:
    """Return a task's return value as a JSON value, or raise DeadLetter."""
    try:
        value = base.normalize_json(value)
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError) as error:
        # Each retry would repeat the task's external effects, and then fail again.
        raise DeadLetter(f"the return value is not a JSON value: {error}") from error
    return value


def _result(task: Any, id: str, args: Any, kwargs: Any, attempts: int) -> Any:
    """Return the TaskResult of a new task, or of a running one."""
    now = timezone.now()
    status = base.TaskResultStatus
    return base.TaskResult(
        task=task,
        id=id,
        status=status.RUNNING if attempts else status.READY,
        enqueued_at=None if attempts else now,
        started_at=None,
        last_attempted_at=now if attempts else None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=["ruststream"] * attempts,
    )


def _is_in_project(module: str) -> bool:
    """Return true if a module is in an installed application or the settings' package."""
    # A name such as shop.__main__ would run a program.
    if any(not part or part.startswith("__") for part in module.split(".")):
        return False
    packages = [config.name for config in apps.get_app_configs()]
    # override_settings hides settings.SETTINGS_MODULE.
    packages.append(os.environ.get("DJANGO_SETTINGS_MODULE", "").partition(".")[0])
    return any(_is_within(module, package) for package in packages)


def _is_within(module: str, package: str) -> bool:
    """Return true if a module is this package, or is below it."""
    return module == package or module.startswith(f"{package}.")


def _import(name: str) -> Any:
    """Import a task of Django.  Return None if the name is anything else.

    Any role that may enqueue can choose the name, and an import runs code.  So the module
    must be loaded already, or belong to the project.  Raise the module's own errors.
    """
    path, _, attribute = _paths.get(name, name).rpartition(".")
    if path not in sys.modules and not _is_in_project(path):
        return None
    try:
        module = import_module(path)
    except ModuleNotFoundError as error:
        if error.name and _is_within(path, error.name):
            return None  # Another release may have the module.
        raise
    # With getattr, a lazy module could import further modules.
    task = vars(module).get(attribute)
    return task if isinstance(task, base.Task) else None


def find(name: str, may_import: bool = True) -> tasks.Task | None:
    """Return the library's task that runs the task of Django with this name, or None."""
    module = _paths.get(name, name).rpartition(".")[0]
    if not may_import and module not in sys.modules:
        return None
    task = _import(name)
    if not task:
        return None
    # A test may replace the task or change the settings.
    source = task, dict(settings.TASKS[task.backend].get("OPTIONS", {}))
    known = _found.get(name)
    if not known or known[0] != source:
        known = _found[name] = source, _handler(task)
    return known[1]


def _handler(task: Any) -> tasks.Task:
    """Return a new task of the library that runs a task of Django."""

    def run(*args: Any, **kwargs: Any) -> Any:
        payload = delivery().row["payload"]
        is_kept = "result" in payload
        if task.takes_context:
            id, attempt = _result_id(delivery().id, payload), delivery().attempt
            result = _read(id) if is_kept else _result(task, id, args, kwargs, attempt)
            # An immediate task shares the connection of its caller.
            if not wrapper.in_atomic_block and not immediate.is_on():
                wrapper.close()  # The task may need no connection.
            args = base.TaskContext(task_result=result), *args
        value = call(task.func, *args, **kwargs)
        return _storable(value) if is_kept else value

    return tasks.Task(
        function=run,
        wraps_coroutine=inspect.iscoroutinefunction(task.func),
        **_fields_of(task),
    )


def register() -> None:
    """Make the backends' queues and tasks, and the defaults of cron, known to the library."""
    for backend in interface.task_backends.all():
        if isinstance(backend, Backend):
            backend.define_queues()
    tasks.finders.append(find)
    given = settings.TASKS.get("default", {}).get("OPTIONS", {})
    inherited = {key: given[key] for key in given.keys() & {"max_attempts", "timeout"}}
    tasks.set_cron_defaults(_time_zone(), **inherited)
