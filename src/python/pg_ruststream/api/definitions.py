"""The objects that the code needs in the database.  applying.py creates them."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

# Migration tools propose to drop unknown tables in the schema "public".
SCHEMA = "ruststream_tasks"
TABLE = f"{SCHEMA}.task"
# The applied queues.  Roles that only enqueue cannot see subscriptions.
QUEUES = f"{SCHEMA}.queue"


MAX_ATTEMPTS = 10

# The queue of the tasks that have the option debounce, unless they name another.
DEBOUNCED = "debounced"

# The hint of each error that apply fixes.
APPLY = (
    'apply the definitions with "python -m pg_ruststream apply MODULE",'
    ' or in Django with "manage.py migrate"'
)

#: The queues of tasks, with the settings of their subscriptions.
queues: dict[str, dict[str, Any]] = {}

#: The arguments of create_queue that the code has chosen.
table: dict[str, Any] = {}

#: Further repeatable steps of apply, by a unique name.  Each gets a psycopg connection.
steps: dict[str, Callable[..., object]] = {}


def queue(name: str = "default", **settings: Any) -> None:
    """Define a queue, with settings of ruststream.subscribe such as lease="10 s".

    `workers` limits the queue's running tasks in each worker.  Raise TypeError or
    ValueError for a setting that a queue of tasks cannot have.
    """
    workers = settings.get("workers")
    if workers is not None and not (isinstance(workers, int) and workers > 0):
        raise ValueError("workers takes a positive number: omit it for no limit")
    if "timeout" in settings:
        raise TypeError("timeout is an option of a task")
    if name == DEBOUNCED and not settings.setdefault("coalescing", True):
        raise ValueError(f"queue {name} always has coalescing: choose another name")
    if settings.get("group_name") not in (None, name):
        raise TypeError("a queue of tasks reads the group of its name: omit group_name")
    if "dead_letter" in settings:
        raise TypeError("a dead task stays in its queue: omit dead_letter")
    if "retention" in settings:
        raise TypeError("all queues share one retention: call pg_ruststream.retention")
    known = queues.setdefault(name, {})
    if "max_attempts" in settings:
        # The server knows the largest limit of the tasks, and workers apply the others.
        limits = settings["max_attempts"], known.get("max_attempts", 0)
        settings["max_attempts"] = max(limits)
    known.update(settings)


def retention(period: str | float | timedelta | None) -> None:
    """Let apply set how long the ended tasks of all queues stay, by default one day.

    The period is an interval such as "7 days", or seconds.  "0" keeps only dead tasks,
    and None keeps all forever.  Raise ValueError if the code has set another period.
    """
    if period == "0":
        period = 0
    if isinstance(period, int | float):
        period = timedelta(seconds=period)
    if table.setdefault("retention", period) != period:
        raise ValueError(f"all queues share one retention: {table['retention']}")
