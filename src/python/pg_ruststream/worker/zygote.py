"""The zygote forks and reaps the worker's children.

The worker cannot fork them itself, because it has threads and connections by then.  Each
child leads a session, which ends with the child.  If the worker vanishes, the
zygote kills all children.
"""

import atexit
import ctypes
import gc
import logging
import os
import select
import signal
import socket
import struct
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NoReturn

import psycopg

from ..database.pool import CLOSED
from . import processes, sockets, stacks

_REQUEST = struct.Struct("q")  # a new child's number; its socket comes with it
_EXIT = struct.Struct("qq")  # a child's number and exit code

# Without preloading, this variable tells the worker's program that it is a child.
_CHILD_SOCKET = "RUSTSTREAM_CHILD_SOCKET"

_MAX_IMPORT = 300  # seconds for such a child to import the application

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

Main = Callable[[socket.socket], None]


class Zygote:
    """The worker's end of a new zygote, whose children call `main` with a socket.

    Without preloading, each child runs the worker's program again.  There, this
    constructor calls main, and does not return.
    """

    def __init__(self, main: Main, preloads: bool) -> None:
        if descriptor := os.environ.pop(_CHILD_SOCKET, None):
            signal.alarm(0)
            _exit_after(lambda: _run_child(main, int(descriptor)))
        inherited = _find_inherited() if preloads else []
        #: What the application's import has started, and a child cannot use.
        self.hazards = _describe_hazards(inherited) if preloads else []
        self.link, theirs = socket.socketpair()
        processes.flush_output()
        gc.freeze()  # Otherwise each collection would copy the pages that we share.
        self.pid = os.fork()
        if self.pid == 0:
            self.link.close()
            _exit_after(lambda: _Server(theirs, main, preloads).serve(inherited))
        theirs.close()

    def fork(self, number: int) -> tuple[socket.socket, int]:
        """Request a child.  Return its socket, and the pipe for its stacks.

        read_exit reports the child's exit.
        """
        ours, theirs = socket.socketpair()
        with theirs, ExitStack() as on_error:
            pipe = stacks.open_pipe(ours)
            on_error.callback(os.close, pipe)
            socket.send_fds(self.link, [_REQUEST.pack(number)], [theirs.fileno()])
            on_error.pop_all()
        return ours, pipe

    def read_exit(self) -> tuple[int, int] | None:
        """Return the number and exit code of a child, or None if the zygote has ended."""
        with suppress(ConnectionError):
            if record := self.link.recv(_EXIT.size, socket.MSG_WAITALL):
                return _EXIT.unpack(record)
        return None

    def close(self) -> None:
        """End the zygote, and with it the remaining children."""
        self.link.close()
        with suppress(ChildProcessError):  # The application may ignore SIGCHLD.
            os.waitpid(self.pid, 0)


def _find_inherited() -> list[Any]:
    """Return the objects of the application that need attention before a fork."""
    engine: Any = getattr(sys.modules.get("sqlalchemy"), "Engine", ())
    kinds = engine, psycopg.BaseConnection, weakref.finalize, logging.Handler
    gc.collect()
    # isinstance would evaluate lazy objects.
    return [each for each in gc.get_objects() if issubclass(type(each), kinds)]


def _describe_hazards(inherited: list[Any]) -> list[str]:
    others = set(threading.enumerate()) - {threading.current_thread()}
    hazards = sorted(f"the thread {thread.name}" for thread in others)
    peers = sorted(set(_find_connections(inherited).values()))
    return hazards + [f"a connection to {peer}" for peer in peers]


def _find_connections(inherited: list[Any]) -> dict[int, str]:
    handlers = (each for each in inherited if isinstance(each, logging.Handler))
    return sockets.find_connections(handlers)


def _disown(inherited: list[Any]) -> None:
    # Search again, because a thread may have connected just before the fork.
    sockets.disconnect(_find_connections(inherited))
    for each in inherited:
        if isinstance(each, psycopg.BaseConnection):
            each.pgconn = CLOSED  # Two children would mix their queries in one session.
        elif isinstance(each, weakref.finalize):
            each.atexit = False  # It might delete a common temporary directory.
        elif not isinstance(each, logging.Handler):
            each.dispose(close=False)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))


def _ignore(*numbers: int) -> None:
    # The programs that a task starts would inherit SIG_IGN.
    for number in numbers:
        signal.signal(number, lambda *_: None)


class _Server:
    """The state of the zygote's process."""

    def __init__(self, link: socket.socket, main: Main, preloads: bool) -> None:
        self.link = link
        self.main = main
        self.preloads = preloads
        self.numbers: dict[int, int] = {}  # of the children, by pid
        self.signals, self.signal_writer = socket.socketpair()

    def serve(self, inherited: list[Any]) -> None:
        os.setsid()  # A signal for the worker's group must not keep us from cleaning up.
        # In a container, no other process would reap the programs of a killed child.
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)
        _ignore(signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)
        self.signal_writer.setblocking(False)
        signal.set_wakeup_fd(self.signal_writer.fileno(), warn_on_full_buffer=False)
        if self.preloads:
            _disown(inherited)
        try:
            with suppress(ConnectionError):
                while self.handle_event():
                    pass
        finally:
            processes.kill(processes.descendants(os.getpid()))
            for pid in self.numbers:
                processes.kill_group(pid)
            for pid in self.numbers:
                os.waitpid(pid, 0)

    def handle_event(self) -> bool:
        """Wait for a request or an exit.  Return false if the worker is gone."""
        readable, _, _ = select.select([self.link, self.signals], [], [])
        # Requests come first, because the worker reads no exit while it sends them.
        if self.link in readable:
            request, descriptors, _, _ = socket.recv_fds(self.link, _REQUEST.size, 1)
            if not request:
                return False
            self.fork(_REQUEST.unpack(request)[0], descriptors[0])
        else:
            self.signals.recv(4096)
            self.reap()
        return True

    def reap(self) -> None:
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                if pid in self.numbers:
                    processes.kill_session(pid)
                    code = os.waitstatus_to_exitcode(status)
                    self.link.sendall(_EXIT.pack(self.numbers.pop(pid), code))

    def fork(self, number: int, descriptor: int) -> None:
        try:
            pid = os.fork()
        except OSError:
            self.link.sendall(_EXIT.pack(number, os.EX_OSERR))
        else:
            if pid == 0:
                _exit_after(lambda: self.become_child(descriptor))
            self.numbers[pid] = number
        os.close(descriptor)

    def become_child(self, descriptor: int) -> None:
        os.setsid()
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for each in self.link, self.signals, self.signal_writer:
            each.close()
        if not self.preloads:
            os.set_inheritable(descriptor, True)
            os.environ[_CHILD_SOCKET] = str(descriptor)
            # An import that hangs would keep the child's task forever, without a timeout.
            signal.alarm(_MAX_IMPORT)
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
        _run_child(self.main, descriptor)


def _run_child(main: Main, descriptor: int) -> None:
    # systemd signals all processes of a service, but only the worker knows the grace.
    _ignore(signal.SIGTERM, signal.SIGINT)
    os.set_inheritable(descriptor, False)
    link = socket.socket(fileno=descriptor)
    link.setblocking(True)  # The application may have set a default timeout.
    stacks.enable(link)
    main(link)
    atexit._run_exitfuncs()  # Sentry and OpenTelemetry send their buffers.


def _exit_after(function: Callable[[], None]) -> NoReturn:
    """Run the rest of a forked process, which must never return into its parent's code."""
    code = 1
    try:
        function()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        processes.flush_output()
        os._exit(code)
