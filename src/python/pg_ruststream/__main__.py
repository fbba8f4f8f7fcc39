"""The command line: python -m pg_ruststream apply|work MODULE.."""

import argparse
import importlib
import logging
import os
import pkgutil

import psycopg
from psycopg.errors import InsufficientPrivilege

from . import MissingExtension, apply
from .worker.command import LOG_FORMAT, Command, add_arguments


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m pg_ruststream")
    parser.add_argument(
        "command",
        choices=["apply", "work"],
        help="apply the definitions to the database, or run a worker",
    )
    parser.add_argument("module", nargs="+", help="a module that defines tasks")
    parser.add_argument(
        "--database",
        default=os.environ.get("DATABASE_URL", ""),
        help="a URL; by default DATABASE_URL, or PGHOST and the like",
    )
    parser.add_argument("--engine", help="an Engine of SQLAlchemy, as MODULE:NAME")
    parser.add_argument(
        "--extension",
        action="store_true",
        help="let apply create the extension instead of the plain SQL edition",
    )
    parser.add_argument(
        "--derive",
        action="store_const",
        const="ruststream_derive",
        help="let apply also create the extension ruststream_derive",
    )
    parser.add_argument(
        "--prune",
        action="store_true",
        help="let apply delete each cron that the modules lack; name those of every service",
    )
    add_arguments(parser)
    options = parser.parse_args()
    for module in options.module:
        importlib.import_module(module)
    logging.basicConfig(format=LOG_FORMAT)
    logging.getLogger("ruststream").setLevel(logging.INFO)
    database = options.database
    if options.engine:
        database = pkgutil.resolve_name(options.engine)
    if options.command == "apply":
        try:
            apply(
                database,
                extension=options.derive or options.extension,
                prune=options.prune,
            )
        except MissingExtension as error:
            raise SystemExit(error) from None
        except Exception as error:
            cause = getattr(error, "orig", error)  # SQLAlchemy wraps psycopg's errors.
            if not isinstance(cause, psycopg.OperationalError | InsufficientPrivilege):
                raise
            raise SystemExit(f"cannot apply the definitions: {cause}") from None
    else:
        Command(database, vars(options)).run()


if __name__ == "__main__":
    main()
