"""Tasks whose writes commit together with the end of the task.  See docs/python/python.md.

Each module uses only those before it.  To define and enqueue: adapters, callers, hooks,
extension, definitions, tasks.  To run one task: results, deliveries, network, pool,
attempts, locked, testing.  To run many: children, executor, sessions, leases,
dispatcher, worker.
"""

from .adapters import Adapter, AsyncAdapter
from .attempts import begin, begin_async, delivery
from .definitions import apply, queue, retention
from .deliveries import DeadLetter, Discard, Retry, Snooze
from .extension import MissingExtension
from .hooks import Call, middleware
from .tasks import Delivery, Task, cancel, cancel_async, cron, handler, task
from .testing import run_pending, run_pending_async
from .worker import Worker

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
]
