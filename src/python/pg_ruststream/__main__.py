"""The command line: python -m pg_ruststream apply|work MODULE.."""

import argparse
import importlib
import logging
import os
import pkgutil

from . import MissingExtension, Worker, apply
from .worker.worker import CONCURRENCY, POOL_SIZE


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
        "--concurrency",
        type=int,
        default=CONCURRENCY,
        help="the number of tasks at a time",
    )
    parser.add_argument(
        "--pool-size",
        type=int,
        default=POOL_SIZE,
        help="the number of connections that the tasks share",
    )
    parser.add_argument(
        "--queue", action="append", help="serve only this queue; may be repeated"
    )
    options = parser.parse_args()
    for module in options.module:
        importlib.import_module(module)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("ruststream").setLevel(logging.INFO)
    database = options.database
    if options.engine:
        database = pkgutil.resolve_name(options.engine)
    if options.command == "apply":
        try:
            apply(database, extension=options.derive or options.extension)
        except MissingExtension as error:
            raise SystemExit(error) from None
    else:
        Worker(
            database,
            concurrency=options.concurrency,
            pool_size=options.pool_size,
            queues=options.queue,
        ).run()


if __name__ == "__main__":
    main()
