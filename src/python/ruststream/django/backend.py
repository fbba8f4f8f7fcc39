"""The backend for Django's task interface."""

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Self

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection as wrapper
from django.db import transaction
from django.utils import timezone
from django.utils.module_loading import import_string

from .. import definitions, tasks
from ..deliveries import delivery
from .adapter import Django, call

try:
    from django import tasks as interface
    from django.tasks import base, signals
    from django.tasks.backends.base import BaseTaskBackend
except ImportError:  # Django 5.2
    import django_tasks as interface
    from django_tasks import base, signals
    from django_tasks.backends.base import BaseTaskBackend


@dataclass(frozen=True, kw_only=True)
class Task(base.Task):
    """A task of Django that can have a partition key."""

    partition_key: Any = None

    def using(self, *, partition_key: Any = None, **options: Any) -> Self:
        task = super().using(**options)
        if partition_key is None:
            return task
        return replace(task, partition_key=str(partition_key))


class Backend(BaseTaskBackend):
    """Adds tasks in the caller's transaction.

    OPTIONS has max_attempts, timeout, and the settings of ruststream.queue.
    """

    task_class = Task
    supports_async_task = True
    supports_defer = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if not any(name.startswith(__package__) for name in settings.INSTALLED_APPS):
            raise ImproperlyConfigured('Add "ruststream.django" to INSTALLED_APPS.')
        if not self.queues:
            raise ImproperlyConfigured(f'List the QUEUES of TASKS["{alias}"].')

    def define_queues(self) -> None:
        """Make the queues known to migrate and to the worker."""
        options = {k: v for k, v in self.options.items() if k != "timeout"}
        # Tasks of Django are not registered, so only this raises the queue's limit.
        options.setdefault("max_attempts", definitions.MAX_ATTEMPTS)
        for name in sorted(self.queues):
            definitions.queue(name, **options)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        if not find(task.module_path):
            raise LookupError(f"a worker cannot import the task {task.module_path}")
        result = _result(task, "", args, kwargs, attempts=0)
        own = tasks.Task(
            function=task.func,
            name=task.module_path,
            queue=task.queue_name,
            priority=-task.priority,  # Django runs the larger number first.
            delay=task.run_after and max(task.run_after - timezone.now(), timedelta()),
            # A task that was defined for another backend has no key.
            partition_key=getattr(task, "partition_key", None),
        )
        wrapper.validate_no_broken_transaction()
        with transaction.mark_for_rollback_on_error(), wrapper.wrap_database_errors:
            id = own.enqueue(Django(), *result.args, **result.kwargs)
        object.__setattr__(result, "id", id)
        signals.task_enqueued.send(type(self), task_result=result)
        return result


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


def find(name: str) -> tasks.Task | None:
    """Import a task of Django.  Return None if the name is anything else."""
    try:
        task = import_string(name)
    except ImportError:
        return None
    if not isinstance(task, base.Task):
        return None

    def run(connection: Any, /, *args: Any, **kwargs: Any) -> Any:
        if task.takes_context:
            result = _result(task, delivery().id, args, kwargs, delivery().attempt)
            args = base.TaskContext(task_result=result), *args
        return call(task.func, *args, **kwargs)

    options = task.get_backend().options
    return tasks.Task(
        function=run,
        name=name,
        queue=task.queue_name,
        max_attempts=options.get("max_attempts", definitions.MAX_ATTEMPTS),
        timeout=options.get("timeout"),
    )


def register() -> None:
    """Make the queues and tasks of all backends known to the library."""
    for backend in interface.task_backends.all():
        if isinstance(backend, Backend):
            backend.define_queues()
    tasks.finders.append(find)
