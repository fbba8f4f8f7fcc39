"""The stacks that a child writes when it crashes or is killed.

Python's faulthandler writes them from a signal handler in C, so it also works in a frozen
child.  Each child has a pipe for them, which the worker reads after the child's exit.
"""

import faulthandler
import os
import signal
import socket

import psutil


def open_pipe(link: socket.socket) -> int:
    """Send a pipe to a new child, before any message.  Return the end for `take`."""
    reader, writer = os.pipe()
    try:
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)  # A full pipe must not keep the child alive.
        socket.send_fds(link, [b"."], [writer])
    except OSError:
        os.close(reader)
        raise
    finally:
        os.close(writer)
    return reader


def enable(link: socket.socket) -> None:
    """Receive the pipe in the child.  Do nothing if the worker is gone."""
    _, descriptors, _, _ = socket.recv_fds(link, 1, 1)
    for writer in descriptors:
        os.set_inheritable(writer, False)
        faulthandler.enable(writer)
        # Applications rarely use this signal, and it ends a process without a core dump.
        signal.signal(signal.SIGVTALRM, signal.SIG_DFL)
        faulthandler.register(signal.SIGVTALRM, writer, chain=True)
        # The crash of a process that a task has forked is not the child's crash.
        os.register_at_fork(after_in_child=faulthandler.disable)


def write_and_exit(child: psutil.Process) -> None:
    """Make a child write its stacks and die, unless a task has taken over the signal."""
    child.send_signal(signal.SIGVTALRM)


def take(reader: int) -> str:
    """Close the pipe of a dead child.  Return its stacks, or "" as after SIGKILL."""
    with open(reader, "rb", buffering=0) as pipe:
        return (pipe.read() or b"").decode(errors="replace")
