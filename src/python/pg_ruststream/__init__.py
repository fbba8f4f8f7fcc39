"""Tasks whose writes commit together with the end of the task.  See docs/python/python.md.

Each module uses only those before it: adapters, extension, definitions, tasks, results,
deliveries, and then testing and worker.
"""

from .adapters import Adapter
from .definitions import apply, queue, retention
from .deliveries import DeadLetter, Discard, Retry, delivery
from .extension import MissingExtension
from .hooks import Call, middleware
from .tasks import Delivery, Task, cancel, cancel_async, cron, handler, task
from .testing import run_pending, run_pending_async
from .worker import Worker

__all__ = [
    "Adapter",
    "Call",
    "DeadLetter",
    "Delivery",
    "Discard",
    "MissingExtension",
    "Retry",
    "Task",
    "Worker",
    "apply",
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
