"""The receiver of "script/bench webhooks".

    webhooks.py REQUESTS CONCURRENCY

It prints its port, and answers each request after 100 ms.  After the last answer, it prints the
rate since the first request, and that rate's share of the ideal one.  It parses as little as
possible, because it shares the CPUs with the worker and the database.
"""

import asyncio
import sys
import time

DELAY = 0.1
END_OF_REQUEST = b"\r\n\r\n{}"  # each payload is {}
RESPONSE = b"HTTP/1.1 204 No Content\r\n\r\n"


class Connection(asyncio.Protocol):
    def __init__(self, answered):
        self.answered = answered
        self.transport = None
        self.received = b""

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received += data
        if self.received.endswith(END_OF_REQUEST):
            self.received = b""
            asyncio.get_running_loop().call_later(DELAY, self.answer, time.monotonic())

    def answer(self, arrived_at):
        self.transport.write(RESPONSE)
        self.answered.put_nowait(arrived_at)


async def main(requests, concurrency):
    answered = asyncio.Queue()
    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(answered), "127.0.0.1", 0, backlog=concurrency
    )
    print(server.sockets[0].getsockname()[1], flush=True)
    arrivals = [await answered.get() for _ in range(requests)]
    rate = requests / (time.monotonic() - min(arrivals))
    print(f"{rate:.0f} {rate * DELAY / concurrency:.2f}")


asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
