"""Notice that the other end of a connection is gone, or cannot be reached.

Twin: src/cli/postgres/session.c
"""

import os
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psycopg

from .adapters import sqlstate

# In seconds, as for the command line:
SILENCE = 60  # The kernel's default is over two hours.
_CONNECT_TIMEOUT = 10

#: With this setting, the server ends the query of a killed process, and frees its locks.
CHECK_CLIENT = "client_connection_check_interval"
CHECK_CLIENT_EVERY = "'500ms'"
#: Servers on Windows refuse the setting.
CAN_CHECK_CLIENT = (
    "pg_catalog.version() OPERATOR(pg_catalog.!~*) 'windows|visual c|mingw|cygwin'"
)

_FULL, _STARTING, _WRONG_PASSWORD = "53300", "57P03", "28P01"

# libpq gives a failed connection no SQLSTATE, and its ping cannot tell a wrong password
# from a full server.  So only the text remains.  With a text that we do not know, as in
# another language, the worker waits and logs it, which is the safe mistake.
_LASTING = re.compile(
    "authentication failed|no password supplied|pg_hba.conf|does not exist"
    "|not permitted to log in|permission denied for database|no such (database|user)"
    r"|invalid \S+ value|certificate verify failed|server does not support SSL"
)
_ABOUT_PASSWORD = re.compile("authentication failed|no password supplied")
_ABOUT_SLOTS = re.compile("too many|connection slots|no more connections")


def is_outage(error: BaseException | None) -> bool:
    """Return true if an error, which a framework may have wrapped, can pass with time."""
    if isinstance(error, psycopg.OperationalError):
        return not _LASTING.search(str(error))
    return error is not None and is_outage(error.__cause__)


def may_connect_later(error: Exception) -> bool:
    """Like is_outage, for an error of connecting, which may also come from asyncpg.

    The worker has connected before, so a refused password is probably being rotated.
    """
    if sqlstate(error) in (_FULL, _STARTING, _WRONG_PASSWORD):
        return True
    if isinstance(error, OSError) or is_outage(error):
        return True
    return bool(_ABOUT_PASSWORD.search(str(error)))


def may_be_wrong_password(error: psycopg.Error) -> bool:
    """Return true if the server has asked for a password before it refused a connection."""
    failed = error.pgconn
    return bool(failed and (failed.needs_password or failed.used_password))


def is_full(error: Exception) -> bool | None:
    """Return whether a free slot would fix a refusal, or None if its text is unknown."""
    text = f"{error} {error.__cause__}"
    if _LASTING.search(text):
        return False
    return True if _ABOUT_SLOTS.search(text) else None


def check_client_statement(backend_pid: int) -> str:
    """Return the statement that sets CHECK_CLIENT for a session, unless a pooler has it.

    A pooler invents the pid that the driver knows.
    """
    return (
        f"SELECT pg_catalog.set_config('{CHECK_CLIENT}', {CHECK_CLIENT_EVERY}, false)"
        f" WHERE pg_catalog.pg_backend_pid() OPERATOR(pg_catalog.=) {backend_pid}"
        f" AND {CAN_CHECK_CLIENT}"
    )


def keep_alive(fileno: int) -> None:
    """Let a TCP connection fail if its peer is silent for too long.  Keep lower limits.

    libpq's options would not reach the connections that a framework opens.
    """
    limits = {
        "TCP_KEEPIDLE": SILENCE // 2,
        "TCP_KEEPALIVE": SILENCE // 2,  # the same on macOS
        "TCP_KEEPINTVL": max(SILENCE // 6, 1),
        "TCP_KEEPCNT": 3,
        "TCP_USER_TIMEOUT": SILENCE * 1000,  # Unacknowledged data stops the keepalives.
    }
    # A Unix socket refuses these options, and so may a sandbox.
    with suppress(OSError), socket.socket(fileno=socket.dup(fileno)) as duplicate:
        duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, limit in limits.items():
            if option := getattr(socket, name, None):
                old = duplicate.getsockopt(socket.IPPROTO_TCP, option) or limit
                duplicate.setsockopt(socket.IPPROTO_TCP, option, min(old, limit))


class LastPassword:
    """Stands in for libpq's password file while that is empty, missing or unreadable."""

    def __init__(self) -> None:
        self.known: dict[tuple[bytes, ...], str] = {}

    def connect(self, connect: Callable[..., Any], parameters: dict[str, Any]) -> Any:
        """Call connect with the parameters.  Repeat that if it has found no password."""
        try:
            connection = connect(parameters)
        except psycopg.OperationalError as error:
            failed = error.pgconn
            if (
                not failed
                or not failed.needs_password
                or _login(failed) not in self.known
            ):
                raise
            return connect(parameters | {"password": self.known[_login(failed)]})
        # Django's adapter refuses the connections of other drivers later, with a hint.
        if (
            isinstance(connection, psycopg.Connection)
            and connection.pgconn.used_password
        ):
            # info.password would decode it in the session's encoding.
            password = connection.pgconn.password.decode(errors="replace")
            self.known[_login(connection.pgconn)] = password
        return connection


def _login(pgconn: Any) -> tuple[bytes, ...]:
    return pgconn.host, pgconn.port, pgconn.user


def with_connect_timeout(parameters: dict[str, Any]) -> dict[str, Any]:
    """Add a connect_timeout to libpq's parameters, unless the user has chosen one."""
    seconds = os.environ.get("PGCONNECT_TIMEOUT", _CONNECT_TIMEOUT)
    return {"connect_timeout": seconds, **parameters}
