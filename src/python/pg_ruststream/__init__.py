"""Run Python functions as background tasks, with PostgreSQL as the queue.

A task's writes can commit in the transaction that marks the task as finished.  The
guide is docs/python/python.md.  The package has these parts:

    api/          the calls of an application: define, apply and enqueue tasks
    testing.py    run_pending
    operating.py  the commands status, why, redrive and cancel
    worker/       claims many tasks, and runs them in processes, threads or a loop
    execution/    one attempt of one task: its transaction and its outcome
    database/     connections, drivers and pools
    django/, sqlalchemy.py, alembic.py    the frameworks
"""

from .api.applying import apply
from .api.definitions import queue, retention
from .api.extension import MissingExtension
from .api.hooks import Call, middleware
from .api.outcomes import DeadLetter, Discard, Retry, Snooze
from .api.running import Delivery, begin, begin_async, delivery
from .api.tasks import (
    Task,
    cancel,
    cancel_async,
    cron,
    handler,
    task,
    unschedule,
    unschedule_async,
)
from .api.versions import VersionMismatch
from .database.adapters import Adapter, AsyncAdapter
from .testing import run_pending, run_pending_async
from .worker.worker import Worker

__all__ = [
    "Adapter",
    "AsyncAdapter",
    "Call",
    "DeadLetter",
    "Delivery",
    "Discard",
    "MissingExtension",
    "Retry",
    "Snooze",
    "Task",
    "VersionMismatch",
    "Worker",
    "apply",
    "begin",
    "begin_async",
    "cancel",
    "cancel_async",
    "cron",
    "delivery",
    "handler",
    "middleware",
    "queue",
    "retention",
    "run_pending",
    "run_pending_async",
    "task",
    "unschedule",
    "unschedule_async",
]
