"""Create an extension for an application that needs it, or say who can."""

import shlex
from typing import Any

from psycopg import errors

from ..database.adapters import execute

QUEUES = "ruststream"
VIEWS = "ruststream_derive"

#: Ask whether run_pending and sources exist.  The plain SQL edition has empty ones.
HAS_VIEWS = "SELECT to_regclass('ruststream.sources') IS NOT NULL"

#: A condition for the C extension.  With pg_tle, pg_extension lists the plain SQL edition too.
IS_C_EXTENSION = """(EXISTS (SELECT FROM pg_extension WHERE extname = 'ruststream')
    AND to_regclass('ruststream_internal.memo') IS NULL)"""

_CREATE = {
    QUEUES: f"CREATE EXTENSION IF NOT EXISTS {QUEUES}",
    VIEWS: f"CREATE EXTENSION IF NOT EXISTS {VIEWS} CASCADE",
}


class MissingExtension(Exception):
    """The application needs an extension, and apply cannot create it."""


def create(connection: Any, name: str, template: str | None = None) -> None:
    """Create QUEUES or VIEWS, unless the database has it.  Raise MissingExtension.

    If the database is a temporary copy of a template, the error has a command for that
    template, because a change of the copy would be lost.
    """
    if name not in _CREATE:
        raise ValueError(f"extension must be {QUEUES} or {VIEWS}, not {name}")
    [(present, has_schema)] = execute(
        connection,
        "SELECT ARRAY(SELECT extname::text FROM pg_extension),"
        " to_regprocedure('ruststream.version()') IS NOT NULL",
    )
    if name in present:
        return
    try:
        # Try it, because some hosted servers let other roles than superusers do this.
        with connection.transaction():
            execute(connection, _CREATE[name])
    except (errors.FeatureNotSupported, errors.UndefinedFile) as error:
        raise MissingExtension(
            f"The application needs the extension {name}, but the server lacks it"
            f" ({error.diag.message_primary}). Install it as docs/installing.md says."
        ) from None
    except (errors.InsufficientPrivilege, errors.DuplicateSchema) as error:
        if has_schema and QUEUES not in present:
            raise MissingExtension(
                f"The application needs the extension {name}, but the database has the"
                ' plain SQL edition. Follow "Move to the extension" in'
                " docs/editions/plain-sql.md."
            ) from None
        if isinstance(error, errors.DuplicateSchema):
            raise
        raise _refusal(connection, name, template) from None


def _refusal(connection: Any, name: str, template: str | None) -> MissingExtension:
    """Return the error, whose last line is a command for a shell."""
    [(superuser,)] = execute(
        connection,
        "SELECT coalesce((SELECT rolname FROM pg_roles WHERE rolsuper AND rolcanlogin"
        " ORDER BY oid LIMIT 1), 'postgres')::text",
    )
    info = connection.info
    server = shlex.join(["-h", info.host, "-p", str(info.port), "-U", superuser])
    database = shlex.quote(template or info.dbname)
    reason = f'role "{info.user}" may not create it. Run this as a superuser'
    first = ""
    if template == "template0":  # It accepts no connections.
        database = "template_ruststream"
        reason += f", and use {database} as the template"
        first = f'psql {server} -d postgres -c "CREATE DATABASE {database}'
        first += ' TEMPLATE template0 IS_TEMPLATE true" && '
    return MissingExtension(
        f"The application needs the extension {name}, but {reason}:\n"
        f'  {first}psql {server} -d {database} -c "{_CREATE[name]}"'
    )
