"""Let SIGTERM end the processes that tasks fork.

A child inherits the signal handler of the worker, or of the web server around it.  It
would survive SIGTERM, so multiprocessing's terminate would wait forever.
"""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_workers: set[object] = set()
_forking = threading.local()


@contextmanager
def terminable() -> Iterator[None]:
    """Surround the time in which a worker runs tasks."""
    _workers.add(worker := object())
    try:
        yield
    finally:
        _workers.discard(worker)


def _block() -> None:
    """Delay a signal that arrives before the child has reset its handler."""
    _forking.mask = None
    if _workers:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset() -> None:
    if _forking.mask is not None:
        _workers.clear()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)  # It would pass signals on to the parent's event loop.
    _unblock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
