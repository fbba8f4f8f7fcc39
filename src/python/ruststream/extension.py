"""Create the extension for an application that needs it, or say who can."""

import shlex
from typing import Any

from psycopg import errors

from .adapters import execute

_CREATE = "CREATE EXTENSION IF NOT EXISTS ruststream"
_MOVE = "CREATE EXTENSION ruststream VERSION 'plain'; ALTER EXTENSION ruststream UPDATE"


class MissingExtension(Exception):
    """The application needs the extension, and apply cannot create it."""


def create(connection: Any, template: str | None = None) -> None:
    """Create the extension, unless the database has it.  Raise MissingExtension.

    If the database is a temporary copy of a template, the error has a command for that
    template, because a change of the copy would be lost.
    """
    [(exists, has_plain)] = execute(
        connection,
        "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'ruststream'),"
        " to_regprocedure('ruststream.version()') IS NOT NULL",
    )
    if exists:
        return
    try:
        # Try it, because some hosted servers let other roles than superusers do this.
        with connection.transaction():
            execute(connection, _CREATE)
    except (errors.FeatureNotSupported, errors.UndefinedFile) as error:
        raise MissingExtension(
            "The application needs the extension ruststream, but the server lacks it"
            f" ({error.diag.message_primary}). Install it as docs/installing.md says."
        ) from None
    except (errors.InsufficientPrivilege, errors.DuplicateSchema) as error:
        if has_plain:
            # Workers must stop for the move, and the superuser must trust the owner.
            reason = "the database has the plain SQL edition. Stop its workers, and run"
            raise _refusal(connection, template, reason, _MOVE) from None
        if isinstance(error, errors.DuplicateSchema):
            raise
        reason = f'role "{connection.info.user}" may not create it. Run'
        raise _refusal(connection, template, reason, _CREATE) from None


def _refusal(
    connection: Any, template: str | None, reason: str, statement: str
) -> MissingExtension:
    """Return the error, whose last line is a command for a shell."""
    [(superuser,)] = execute(
        connection,
        "SELECT coalesce((SELECT rolname FROM pg_roles WHERE rolsuper AND rolcanlogin"
        " ORDER BY oid LIMIT 1), 'postgres')::text",
    )
    info = connection.info
    server = shlex.join(["-h", info.host, "-p", str(info.port), "-U", superuser])
    database = shlex.quote(template or info.dbname)
    first = ""
    if template == "template0":  # It accepts no connections.
        database = "template_ruststream"
        reason = f"{reason} this as a superuser, and use {database} as the template"
        first = f'psql {server} -d postgres -c "CREATE DATABASE {database}'
        first += ' TEMPLATE template0 IS_TEMPLATE true" && '
    else:
        reason = f"{reason} this as a superuser"
    return MissingExtension(
        f"The application needs the extension ruststream, but {reason}:\n"
        f'  {first}psql {server} -d {database} -c "{statement}"'
    )
