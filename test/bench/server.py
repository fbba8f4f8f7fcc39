"""Measure the server whose process id is in the environment variable POSTMASTER."""

import os
from pathlib import Path


def server_cpu():
    """Return the CPU seconds of all its processes, including those that have exited."""
    postmaster = os.environ["POSTMASTER"]
    children = Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text()
    ticks = 0
    for pid in *children.split(), postmaster:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        except OSError:
            continue
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
