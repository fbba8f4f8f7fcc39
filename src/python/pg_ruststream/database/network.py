"""Notice a server that has vanished without closing its sockets."""

import os
import socket
from contextlib import suppress
from typing import Any

# In seconds, as for the command line:
SILENCE = 60  # The kernel's default is over two hours.
_CONNECT_TIMEOUT = 10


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


def with_connect_timeout(parameters: dict[str, Any]) -> dict[str, Any]:
    """Add a connect_timeout to libpq's parameters, unless the user has chosen one."""
    seconds = os.environ.get("PGCONNECT_TIMEOUT", _CONNECT_TIMEOUT)
    return {"connect_timeout": seconds, **parameters}
