"""A child process of the worker, which runs tasks and interrupts them on request.

After a timeout, a cancel or a shutdown, the worker asks the child to stop a task.  Each
kind of task has a subclass of Execution for that:

- Most children run one task at a time.  A synchronous task then runs in the main thread,
  where the worker's signal can interrupt even a system call.
- The shared child runs many tasks in parallel.  A synchronous task then has a thread, in
  which the child raises an exception.
- An async task runs on the child's event loop, and is cancelled.

In each case, the child also kills the programs that the task has started.
"""

import asyncio
import ctypes
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any

import psutil

from ..database.adapters import Adapter, AsyncAdapter
from ..execution.attempts import Attempt
from . import forks, messages, processes
from .messages import End, Open, Ready, Run, Token
from .runner import Runner, Execution

_execution: ContextVar["_AsyncExecution | None"] = ContextVar(
    "the async execution", default=None
)


class Stopped(KeyboardInterrupt):
    """The exception that interrupts a synchronous task.

    It is a KeyboardInterrupt, so that "except Exception" does not catch it, and so that
    psycopg cancels the task's running query.
    """


class _MainThreadExecution(Execution):
    """A synchronous task in the main thread.  _Child.on_signal stops it."""

    runner: "_Child"

    def on_start(self, attempt: Attempt) -> None:
        super().on_start(attempt)
        if self.runner.is_signalled:  # The signal arrived before the task started.
            attempt.stop()

    async def wait_for_token(self, adapter: AsyncAdapter, token: Future[Any]) -> None:
        # The ack needs the lease's current token.  The task occupies the thread that reads
        # messages, so read the reply here.  If the worker is gone, the task must not commit.
        while not token.done():
            self.runner.receive(next(self.runner.incoming, Token(self.job.job, None)))


class _ThreadExecution(Execution):
    """A synchronous task in a thread of the shared child."""

    def stop(self) -> None:
        self.is_stopped = True
        if self.attempt:
            self.attempt.stop(_interrupt_thread)


def _interrupt_thread(thread: threading.Thread) -> None:
    """Raise Stopped in a thread when it next runs Python code.  Kill its programs."""
    assert thread.ident and thread.native_id
    programs = processes.started_by(thread.native_id)
    raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
    raise_in(ctypes.c_ulong(thread.ident), ctypes.py_object(Stopped))
    for pid in programs:
        processes.kill_tree(pid)


class _AsyncExecution(Execution):
    """An async task.

    Cancelling a coroutine stops neither its programs nor its calls of asyncio.to_thread.
    So if the task was stopped, kill the programs, and wait for the calls to return.
    """

    def __init__(self, runner: Runner, job: Run) -> None:
        super().__init__(runner, job)
        self.programs: list[asyncio.SubprocessTransport] = []
        self.thread_calls: set[Future[Any]] = set()

    async def run(self, adapter: AsyncAdapter) -> None:
        _execution.set(self)
        try:
            await super().run(adapter)
        finally:
            if self.attempt and self.attempt.is_stopped:
                for program in self.running_programs():
                    processes.kill_tree(program.get_pid())
                calls = map(asyncio.wrap_future, self.thread_calls.copy())
                await asyncio.gather(*calls, return_exceptions=True)

    def running_programs(self) -> list[asyncio.SubprocessTransport]:
        return [each for each in self.programs if each.get_returncode() is None]


class _TrackingThreadPool(ThreadPoolExecutor):
    """The threads of asyncio.to_thread.  Records each call in the task's execution."""

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        call = super().submit(function, *args, **kwargs)
        # The worker kills the child if a stopped task waits too long for its calls.  A DNS
        # lookup can be slow but has no effects, so do not wait for it.
        if (execution := _execution.get()) and function is not socket.getaddrinfo:
            execution.thread_calls.add(call)
            call.add_done_callback(execution.thread_calls.discard)
        return call


def _track_programs(start: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a loop's method, to record each new program in the task's execution."""

    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        transport, protocol = await start(*args, **kwargs)
        if execution := _execution.get():
            execution.programs = [*execution.running_programs(), transport]
        return transport, protocol

    return wrapper


def _read_messages(link: socket.socket, received: bytearray) -> Iterator[Any]:
    """Yield the worker's messages, until the worker closes the socket.

    `received` holds the bytes that have arrived after the latest message.
    """
    with suppress(ConnectionError):
        while data := link.recv(65536):
            received += data
            yield from messages.decode(received)


class _Child(Runner):
    """The runner of a child process, which talks to the worker over a socket."""

    def __init__(
        self,
        adapter: Adapter,
        link: socket.socket,
        incoming: Iterator[Any],
        settings: Open,
    ) -> None:
        self.link = link
        self.link_lock = threading.Lock()
        self.incoming = incoming
        self.pid = os.getpid()
        self.is_signalled = False
        self.programs: list[psutil.Process] = []  # of the interrupted task
        self.is_shared = settings.is_shared
        super().__init__(adapter, settings, self.write)

    def write(self, *group: Any) -> None:
        # If a task forks, both processes may return from it.  Only the original reports.
        if os.getpid() != self.pid:
            os._exit(0)
        if End in map(type, group):
            processes.flush_output()
        with self.link_lock, suppress(OSError):
            self.link.sendall(b"".join(map(messages.encode, group)))

    def new_loop(self) -> asyncio.AbstractEventLoop:
        loop = super().new_loop()  # The application may have chosen its class.
        loop.set_default_executor(_TrackingThreadPool())
        for name in "subprocess_exec", "subprocess_shell":
            setattr(loop, name, _track_programs(getattr(loop, name)))
        return loop

    def run(self, job: Run) -> None:
        if job.is_async:
            self.start(_AsyncExecution(self, job))
        elif self.is_shared:
            self.start(_ThreadExecution(self, job))
        else:
            execution = self.executions[job.job] = _MainThreadExecution(self, job)
            escaped = self.run_here(execution)
            processes.kill(self.programs)
            self.send(self.end(execution, escaped))

    def on_signal(self, number: int, frame: object) -> None:
        """Interrupt the running task, because the worker has sent SIGUSR1."""
        self.is_signalled = True
        # List the programs now, because the task's cleanup may kill their parents.
        self.programs = processes.descendants(self.pid)
        for execution in self.executions.values():
            if execution.attempt:
                execution.attempt.stop_here(Stopped())


def serve(adapter: Adapter, link: socket.socket) -> None:
    """Run the jobs that arrive on a socket, until the worker closes it."""
    received = bytearray()
    incoming = _read_messages(link, received)
    settings = next(incoming, None)
    if settings is None:  # The worker is gone.
        return
    if settings.last_password:
        adapter.last_password.known.update(settings.last_password.known)
    with (
        forks.terminable(),
        closing(_Child(adapter, link, incoming, settings)) as child,
    ):
        if not child.is_shared:
            signal.signal(signal.SIGUSR1, child.on_signal)
        child.send(Ready(child.pid))
        for message in incoming:
            child.receive(message)
            if not received:
                child.start_async()
