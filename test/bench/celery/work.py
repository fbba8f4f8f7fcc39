"""The parts of the tasks that are the same on both sides."""

import os

INSERT = "INSERT INTO result (task) VALUES (1)"

_progress = os.open("progress", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def report():
    """Count a task by appending a byte, so that watching costs the servers nothing."""
    os.write(_progress, b".")


def reported():
    return os.fstat(_progress).st_size


def compute():
    sum(number * number for number in range(200_000))
