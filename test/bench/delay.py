"""delay.py SOCKET SERVER_SOCKET: a proxy that adds 1 ms to each round trip."""

import collections
import contextlib
import select
import socket
import socketserver
import sys
import time

DELAY = 0.001


def forward(client, server):
    """Delay each request from its own arrival, so that requests overlap as in a network."""
    requests = collections.deque()
    while True:
        timeout = max(0, requests[0][0] - time.monotonic()) if requests else None
        for sender in select.select([client, server], [], [], timeout)[0]:
            data = sender.recv(65536)
            if not data:
                return
            if sender is client:
                requests.append((time.monotonic() + DELAY, data))
            else:
                client.sendall(data)
        while requests and requests[0][0] <= time.monotonic():
            server.sendall(requests.popleft()[1])


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        with socket.socket(socket.AF_UNIX) as server:
            server.connect(sys.argv[2])
            with contextlib.suppress(ConnectionError):
                forward(self.request, server)


socketserver.ThreadingUnixStreamServer(sys.argv[1], Connection).serve_forever()
