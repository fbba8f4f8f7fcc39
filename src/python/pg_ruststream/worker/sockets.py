"""The connections that the application's import has left open.

Children that shared a connection would read each other's answers.  So the zygote makes
each connection look as if its peer had closed it.  A client must expect that of any
idle connection, so most clients simply connect again.
"""

import logging
import os
import socket
from collections.abc import Iterable
from contextlib import suppress


def find_connections(log_handlers: Iterable[logging.Handler]) -> dict[int, str]:
    """Return the descriptors that children must not share, and the peer of each."""
    shared = _shared_inodes(log_handlers)
    peers = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The descriptor is not a connected socket.
            peer = _peer(descriptor)
            if peer and os.fstat(descriptor).st_ino not in shared:
                peers[descriptor] = peer
    return peers


def _shared_inodes(log_handlers: Iterable[logging.Handler]) -> set[int]:
    """Identify the standard streams and the sockets of log handlers, with their copies.

    No process reads an answer from these, and SysLogHandler never reconnects over TCP.
    """
    descriptors = [0, 1, 2]
    for handler in log_handlers:
        for value in vars(handler).values():
            # This excludes SSLSocket, because processes cannot share the state of TLS.
            if type(value) is socket.socket:
                descriptors.append(value.fileno())
        if isinstance(handler, logging.StreamHandler):
            with suppress(AttributeError, OSError, ValueError):  # It has no open file.
                descriptors.append(handler.stream.fileno())
    inodes = set()
    for descriptor in descriptors:
        with suppress(OSError):
            inodes.add(os.fstat(descriptor).st_ino)
    return inodes


def _peer(descriptor: int) -> str:
    """Return the address of a socket's peer, or "" for datagrams and for a socketpair."""
    # With this flag, a default timeout does not change the mode of the descriptor.
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    view = socket.socket(type=kind, fileno=descriptor)
    try:
        if view.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_DGRAM:
            return ""
        peer = view.getpeername()
        return f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) else os.fsdecode(peer)
    finally:
        view.detach()


def disconnect(descriptors: Iterable[int]) -> None:
    """Replace connections with sockets whose peer is gone, in this process only.

    If we closed a descriptor, its client would write to the next file with that number.
    """
    for descriptor in descriptors:
        replacement, peer = socket.socketpair()
        with replacement, peer:
            os.dup2(replacement.fileno(), descriptor, inheritable=False)
