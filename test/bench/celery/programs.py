"""Run the programs of a benchmark."""

import os
import sys
import time
from contextlib import contextmanager

import psutil

CONCURRENCY = 10

# The workers without Django must not inherit the settings that compare.py chooses.
ENVIRONMENT = {**os.environ, "PYTHONPATH": sys.path[0]}


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "no success within a minute"
        time.sleep(0.005)


@contextmanager
def running(command, **environment):
    """Run a program, and yield its process.  Show its output after an error."""
    with open("output", "a+") as output:
        start = output.tell()
        process = psutil.Popen(
            command, env=ENVIRONMENT | environment, stdout=output, stderr=output
        )
        try:
            yield process
        except Exception:
            output.seek(start)
            sys.stderr.write(output.read())
            raise
        finally:
            if process.poll() is None:
                process.terminate()
            process.wait()


def worker(command, **environment):
    words = [sys.executable, "-m", *command.split(), "--concurrency", str(CONCURRENCY)]
    return running(words, **environment)
