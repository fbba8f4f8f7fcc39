"""The HTTP server of --health-port."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

# Each connection takes a thread and a file descriptor, which the worker needs for tasks.
_MAX_CONNECTIONS = 16


class _Server(ThreadingTCPServer):
    """Unlike HTTPServer, it does not ask a name server for its own name."""

    allow_reuse_address = True
    daemon_threads = True
    address_family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET

    def __init__(self, *arguments: Any) -> None:
        self.lock = threading.Lock()  # keeps a shutdown and a close apart
        self.connections: list[socket.socket] = []  # the oldest first
        super().__init__(*arguments)

    def server_bind(self) -> None:
        if self.address_family == socket.AF_INET6:
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()

    def process_request(self, request: Any, address: Any) -> None:
        """End the oldest connection at the limit, so slow clients keep no probe out."""
        with self.lock:
            self.connections.append(request)
            if len(self.connections) > _MAX_CONNECTIONS:
                with suppress(OSError):
                    self.connections.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, address)

    def close_request(self, request: Any) -> None:
        with self.lock:
            if request in self.connections:
                self.connections.remove(request)
            super().close_request(request)

    def handle_error(self, *request: Any) -> None:
        """Do not log a client that has hung up."""


@contextmanager
def serving(port: int, is_healthy: Callable[[], bool]) -> Iterator[None]:
    """Answer each path with 200 or 503, on all addresses.  Raise OSError for a busy port."""

    class Handler(BaseHTTPRequestHandler):
        timeout = 5

        def do_GET(self) -> None:
            if is_healthy():
                self.send_response(HTTPStatus.OK)
                self.end_headers()
            else:
                self.send_error(HTTPStatus.SERVICE_UNAVAILABLE, "The worker hangs")

        do_HEAD = do_GET

        def log_message(self, *arguments: Any) -> None:
            """Do not log each request."""

    with _Server(("", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
