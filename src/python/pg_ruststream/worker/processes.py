"""Find, measure and kill processes.  Any of them may have ended meanwhile."""

import os
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil


def descendants(pid: int) -> list[psutil.Process]:
    """Return the processes below a process, also those that have left its group."""
    with suppress(psutil.Error):
        return psutil.Process(pid).children(recursive=True)
    return []


def started_by(native_thread_id: int) -> list[int]:
    """Return the children of one of our threads.  Only Linux lists them."""
    with suppress(OSError):
        listed = Path(f"/proc/self/task/{native_thread_id}/children").read_text()
        return [int(pid) for pid in listed.split()]
    return []


def kill(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.Error):
            process.kill()


def kill_tree(pid: int) -> None:
    with suppress(psutil.Error):
        kill([psutil.Process(pid), *descendants(pid)])


def kill_group(leader: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def kill_session(leader: int) -> None:
    """Kill what a dead process has left.  Programs such as timeout begin a new group."""
    kill_group(leader)
    for pid in psutil.pids():
        with suppress(OSError):
            if os.getsid(pid) == leader:
                kill_tree(pid)


def megabytes(process: psutil.Process) -> float:
    """Return the resident memory, including the pages that other processes share."""
    with suppress(psutil.Error):
        return process.memory_info().rss / 2**20
    return 0


def megabytes_below(pid: int) -> float:
    """Return the private memory of a process's descendants.

    Resident memory would count the parent's pages again for each forked process.
    """
    total = 0
    for process in descendants(pid):
        with suppress(psutil.Error):
            total += process.memory_full_info().uss
    return total / 2**20


def describe_exit(code: int) -> str:
    """Return the words for a result of os.waitstatus_to_exitcode."""
    if code >= 0:
        return f"exited with status {code}"
    with suppress(ValueError):
        return f"was ended by signal {-code} ({signal.Signals(-code).name})"
    return f"was ended by signal {-code}"


def flush_output() -> None:
    """Write the buffers that a fork would repeat, and that a kill would lose."""
    for stream in sys.stdout, sys.stderr:
        with suppress(Exception):
            stream.flush()
