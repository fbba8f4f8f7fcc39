"""The package serves only the schema of its own version, because it uses internal objects.

enqueue checks no version, so that an application keeps working during an update.

Twin: src/cli/postgres/version.c
"""

import re
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

#: Return the fields of Installed, or no row.  This needs no privilege.  It reads the
#: function instead of calling it, because its owner can change what it does.  It skips a
#: function that another role has put into the schema.  Only the plain SQL edition has memo.
INSTALLED = """
    SELECT pg_catalog.split_part(p.prosrc, pg_catalog.chr(39), 2), EXISTS (
        SELECT FROM pg_catalog.pg_extension
        WHERE extname OPERATOR(pg_catalog.=) 'ruststream'), EXISTS (
        SELECT FROM pg_catalog.pg_class WHERE relname OPERATOR(pg_catalog.=) 'memo'
            AND relnamespace
                OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('ruststream_internal'))
    FROM pg_catalog.pg_proc AS p
        JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) p.pronamespace
    WHERE n.nspname OPERATOR(pg_catalog.=) 'ruststream'
        AND p.proname OPERATOR(pg_catalog.=) 'version'
        AND p.pronargs OPERATOR(pg_catalog.=) 0
        AND pg_catalog.pg_has_role(p.proowner, n.nspowner, 'MEMBER')"""


class VersionMismatch(Exception):
    """The database has another version of ruststream than this package."""


@cache
def packaged() -> str:
    """Return the version of this package."""
    built = files("pg_ruststream").joinpath("version.txt")
    if built.is_file():
        return built.read_text("utf-8")
    # The package runs from the source tree, without setup.py.
    control = Path(__file__).resolve().parents[4] / "ruststream.control"
    return str(re.findall(r"default_version = '(.*)'", control.read_text("utf-8"))[0])


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


class Installed(NamedTuple):
    """The schema ruststream of a database."""

    version: str
    is_extension: bool
    is_plain: bool  #: with pg_tle, both are true

    @property
    def is_newer(self) -> bool:
        return _numbers(self.version) > _numbers(packaged())

    def check(self) -> None:
        """Raise VersionMismatch with the remedy, unless the package serves this schema."""
        if self.version == packaged():
            return
        if self.is_newer:
            remedy = f"update the package pg_ruststream to {self.version}"
        elif self.is_extension and self.is_plain:
            remedy = (
                "call pgtle.install_update_path with the new ruststream.sql, and"
                " pgtle.set_default_version, then run ALTER EXTENSION ruststream UPDATE"
            )
        elif self.is_extension:
            remedy = "run ALTER EXTENSION ruststream UPDATE as a superuser"
        else:
            remedy = "run apply, Django's migrate or ruststream install"
        raise VersionMismatch(
            f"the database has ruststream {self.version},"
            f" but this package needs {packaged()}: {remedy}"
        )


def check(rows: list[tuple[str, bool, bool]]) -> None:
    """Check the result of INSTALLED.  The caller reports a missing installation."""
    for row in rows:
        Installed(*row).check()
