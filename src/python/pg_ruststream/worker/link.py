"""The worker's socket to a child.  It never blocks, because the child may be frozen."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from . import messages


class Link:
    """Unlike a transport of asyncio, it can read a dead child's last messages on demand."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connected: socket.socket,
        receive: Callable[[Any], None],
    ) -> None:
        self.loop = loop
        self.socket = connected
        self.receive = receive
        self.received = bytearray()
        self.unsent = bytearray()
        self.is_full = False
        self.is_open = True  # The child can still get messages.
        connected.setblocking(False)
        loop.add_reader(connected.fileno(), self.read)

    def send(self, message: tuple[Any, ...]) -> None:
        if not self.unsent:
            self.loop.call_soon(self.write)  # The jobs of a round share a system call.
        self.unsent += messages.encode(message)

    def write(self) -> None:
        try:
            del self.unsent[: self.socket.send(self.unsent)]
        except BlockingIOError:
            pass
        except OSError:  # The zygote reports the child's end.
            self.unsent.clear()
        if self.unsent:
            self.loop.add_writer(self.socket.fileno(), self.write)
        elif self.is_full:
            self.loop.remove_writer(self.socket.fileno())
        self.is_full = bool(self.unsent)

    def read(self) -> bool:
        """Pass on the messages that have arrived.  Return false if there were no bytes."""
        try:
            data = self.socket.recv(65536)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        if not data:
            self.is_open = False
            self.loop.remove_reader(self.socket.fileno())
        self.received += data
        for message in messages.decode(self.received):
            self.receive(message)
        return bool(data)

    def shut_down(self) -> None:
        """Let the child read the end of its input."""
        self.is_open = False
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Pass on the remaining messages, and close the socket."""
        self.is_open = False
        while self.read():
            pass
        self.loop.remove_reader(self.socket.fileno())
        self.loop.remove_writer(self.socket.fileno())
        self.socket.close()
