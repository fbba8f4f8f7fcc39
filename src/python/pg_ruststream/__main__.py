"""The command line: python -m pg_ruststream COMMAND.  See also operating.py."""

import importlib
import logging
import os
import pkgutil
from argparse import ArgumentParser, Namespace
from typing import Any

import psycopg
from psycopg.errors import DuplicateSchema, InsufficientPrivilege

from . import MissingExtension, VersionMismatch, apply, operating
from .worker.command import LOG_FORMAT, Command, add_arguments


def _load(options: Namespace) -> Any:
    """Import the application, and return its database as a URL or an Engine."""
    for module in options.module:
        importlib.import_module(module)
    logging.basicConfig(format=LOG_FORMAT)
    logging.getLogger("ruststream").setLevel(logging.INFO)
    return pkgutil.resolve_name(options.engine) if options.engine else options.database


def _apply(options: Namespace) -> None:
    database = _load(options)
    try:
        apply(
            database,
            extension=options.derive or options.extension,
            prune=options.prune,
        )
    except (MissingExtension, VersionMismatch) as error:
        raise SystemExit(error) from None
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy wraps psycopg's errors.
        expected = psycopg.OperationalError, InsufficientPrivilege, DuplicateSchema
        if not isinstance(cause, expected):
            raise
        raise SystemExit(f"cannot apply the definitions: {cause}") from None


def _work(options: Namespace) -> None:
    Command(_load(options), vars(options)).main()


def main() -> None:
    common = ArgumentParser(add_help=False)
    common.add_argument(
        "--database",
        default=os.environ.get("DATABASE_URL", ""),
        help="a URL; by default DATABASE_URL, or PGHOST and the like",
    )
    loading = ArgumentParser(add_help=False, parents=[common])
    loading.add_argument("module", nargs="+", help="a module that defines tasks")
    loading.add_argument("--engine", help="an Engine of SQLAlchemy, as MODULE:NAME")

    parser = ArgumentParser(prog="python -m pg_ruststream")
    commands = parser.add_subparsers(dest="command", required=True)
    applying = commands.add_parser(
        "apply", parents=[loading], help="apply the definitions to the database"
    )
    applying.set_defaults(run=_apply)
    applying.add_argument(
        "--extension",
        action="store_true",
        help="create the extension instead of the plain SQL edition",
    )
    applying.add_argument(
        "--derive",
        action="store_const",
        const="ruststream_derive",
        help="also create the extension ruststream_derive",
    )
    applying.add_argument(
        "--prune",
        action="store_true",
        help="delete each cron that the modules lack; name those of every service",
    )
    working = commands.add_parser("work", parents=[loading], help="run a worker")
    working.set_defaults(run=_work)
    add_arguments(working)
    operating.add_commands(commands, common)

    options = parser.parse_args()
    options.run(options)


if __name__ == "__main__":
    main()
