"""The commands status, why, redrive and cancel.  Each calls the SQL interface.

Twin: src/cli/postgres/commands.c
"""

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from typing import Any

import psycopg
from psycopg.errors import InvalidSchemaName, UndefinedTable
from psycopg.rows import dict_row
from psycopg.types.string import TextLoader

from .api import versions
from .api.definitions import APPLY, TABLE
from .database.adapters import check_url, execute

_APART = {"explanation", "last_error", "healthy"}  # the columns that the table omits
# The counts of stat_queue would read the other queues again.
_UNSUBSCRIBED = """SELECT q.queue::pg_catalog.text, t.ready, t.waiting, t.capped
    FROM ruststream.stat_queue AS q,
        ruststream_internal.unsubscribed_tasks(q.queue) AS t
    ORDER BY 1"""


def _status(connection: Any, options: Namespace) -> None:
    """Print the view status.  The long texts of a subscription go below its row."""
    cursor = connection.cursor(row_factory=dict_row)
    cursor.adapters.register_loader("interval", TextLoader)
    cursor.execute("TABLE ruststream.status ORDER BY subscription")
    rows: list[dict[str, Any]] = cursor.fetchall()
    names = [column.name for column in cursor.description if column.name not in _APART]
    table = [names] + [
        ["-" if row[name] is None else str(row[name]) for name in names] for row in rows
    ]
    widths = [max(map(len, column)) for column in zip(*table)]
    for cells, row in zip(table, [{}, *rows]):
        _print("  ".join(map(str.ljust, cells, widths)).rstrip())
        if row.get("explanation"):
            _print(f"  {row['explanation']}")
        if row.get("last_error"):
            _print(f"  last error: {row['last_error']}")
    for line in describe_unsubscribed(connection):
        _print(line)


def describe_unsubscribed(connection: Any) -> Iterator[str]:
    """Yield a line for each queue that may have unfinished tasks, but no subscription."""
    for queue, ready, waiting, capped in execute(connection, _UNSUBSCRIBED):
        if ready is None:
            yield f"{queue} has no subscription, and its tasks cannot be counted"
        elif ready or waiting:
            count = f"at least {ready + waiting}" if capped else ready + waiting
            yield f"{queue} has no subscription; unfinished tasks: {count}"


def _why(connection: Any, options: Namespace) -> None:
    query = "SELECT explanation, remedy FROM ruststream.why(%(table)s, %(id)s)"
    [(explanation, remedy)] = execute(connection, query, vars(options))
    _print(explanation)
    if remedy:
        _print(f"Remedy: {remedy}")


def _redrive(connection: Any, options: Namespace) -> None:
    query = "SELECT ruststream.redrive(%(table)s, %(id)s, %(queue)s)"
    [(count,)] = execute(connection, query, vars(options))
    print(count)


def _cancel(connection: Any, options: Namespace) -> None:
    query = "SELECT ruststream.cancel(%(table)s, %(id)s, %(reason)s)"
    [(is_cancelled,)] = execute(connection, query, vars(options))
    print("true" if is_cancelled else "false")


def _print(line: str) -> None:
    """Print a line without control characters, because an error can quote any input."""
    print("".join(each if each.isprintable() else " " for each in line))


def _print_notice(notice: psycopg.errors.Diagnostic) -> None:
    print(f"{notice.severity}: {notice.message_primary}", file=sys.stderr)


def add_commands(commands: Any, common: ArgumentParser) -> None:
    """Add the commands to a result of add_subparsers.  `common` has --database."""

    def add(name: str, function: Any, text: str) -> ArgumentParser:
        parser = commands.add_parser(
            name, parents=[common], help=text, description=text
        )
        parser.set_defaults(run=_run, function=function)
        return parser

    add("status", _status, "show the state of each queue and schedule")
    why = add("why", _why, "say why a task waits, or how it has finished")
    why.add_argument("id", nargs="?", help="by default, the oldest due task")
    redrive = add("redrive", _redrive, "run dead tasks again, and print their number")
    redrive.add_argument("id", nargs="?", default="*", help="only this task")
    redrive.add_argument("--queue", help="only the tasks of this queue")
    cancel = add("cancel", _cancel, "cancel a task, and print true or false")
    cancel.add_argument("id", help="the task's id")
    cancel.add_argument("--reason", help="a text that the task keeps")
    for parser in why, redrive, cancel:
        parser.add_argument("--table", default=TABLE, help="by default, %(default)s")


def _task_id(connection: Any, id: str) -> str:
    """Return the task's id for the id of a task or a Django result, or raise ValueError."""
    task, hyphen, token = id.partition("-")
    query = f"""SELECT payload OPERATOR(pg_catalog.->>) 'token' FROM {TABLE}
        WHERE id OPERATOR(pg_catalog.=) %s"""
    if hyphen and execute(connection, query, [task]) != [(token,)]:
        raise ValueError(f"no result has the id {id}")
    return task


def _run(options: Namespace) -> None:
    """Connect and run a command.  Raise SystemExit if that fails."""
    try:
        check_url(options.database)
        # Python's codecs lack some characters of the server's other encodings.
        with psycopg.connect(
            options.database, autocommit=True, client_encoding="utf8"
        ) as connection:
            connection.add_notice_handler(_print_notice)
            versions.check(execute(connection, versions.INSTALLED))
            if getattr(options, "id", None) and options.table == TABLE:
                options.id = _task_id(connection, options.id)
            options.function(connection, options)
    except (InvalidSchemaName, UndefinedTable) as error:
        message = error.diag.message_primary
        raise SystemExit(f"{message}: check --database, or {APPLY}") from None
    except (psycopg.Error, ValueError, versions.VersionMismatch) as error:
        raise SystemExit(f"{options.command} failed: {error}") from None
