"""Let migrate print warnings and some notices, which Django would discard.

Only a warning says that a migration has dropped a derived materialized view.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TextIO

from django.db import connection

# The functions whose notices are printed.
_ADVISERS = ("ruststream.derive", "ruststream.create_queue")


def print_during(plan: Sequence[tuple[Any, bool]], stdout: TextIO) -> None:
    """Print the notices of each call in these migrations, including those of RunSQL."""
    for migration, is_backwards in plan:
        name = "unapply" if is_backwards else "apply"
        setattr(migration, name, partial(_migrate, stdout, getattr(migration, name)))


def _migrate(stdout: TextIO, method: Callable[..., Any], *arguments: Any) -> Any:
    with connection.execute_wrapper(partial(_execute, stdout)):
        return method(*arguments)


def _execute(stdout: TextIO, execute: Callable[..., Any], sql: Any, *rest: Any) -> Any:
    has_advice = any(name in str(sql).lower() for name in _ADVISERS)
    lines: list[str] = []

    def collect(notice: Any) -> None:
        if not has_advice and notice.severity_nonlocalized != "WARNING":
            return
        parts = {
            notice.severity: notice.message_primary,
            "DETAIL": notice.message_detail,
            "HINT": notice.message_hint,
        }
        lines.extend(f"    {label}: {text}\n" for label, text in parts.items() if text)

    session = connection.connection
    session.add_notice_handler(collect)
    try:
        return execute(sql, *rest)
    finally:
        session.remove_notice_handler(collect)
        if lines:
            # migrate has not ended its line "Applying ..." yet.
            stdout.write("\n" + "".join(lines))
