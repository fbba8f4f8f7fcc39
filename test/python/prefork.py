"""Start Python's commands as forks of a server that has imported other projects' libraries.

Those imports would take most of a short command's time.  Each command is still a process
of its own, and imports pg_ruststream and its application itself.

    prefork.py serve GROUP..          print the socket's path, and serve until stdin ends
    prefork.py run SOCKET ARGUMENT..  do what "python ARGUMENT.." does, for tests in Perl

The arguments begin with -m, -c or a script.  The program "run" passes no signals on.
"""

import atexit
import gc
import importlib
import json
import os
import runpy
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import weakref
from contextlib import suppress
from functools import cache

# No module here may read Django's settings during its import.
GROUPS = {
    "psycopg": ["psycopg", "psycopg_pool", "psutil", "http.server"],
    "django": [
        "django.core.management.commands.makemigrations",
        "django.core.management.commands.migrate",
        "django.db.backends.postgresql.base",
        "django.tasks",
        "django.utils.log",
        "django.views.csrf",
        "django.views.debug",
    ],
    "sqlalchemy": [
        "sqlalchemy.dialects.postgresql",
        "sqlalchemy.ext.asyncio",
        "sqlalchemy.orm",
    ],
}

# The server answers with the command's pid, and later with its exit code.
NUMBER = struct.Struct("q")


class Process:
    """A command that the server at `path` has started, with the methods of Popen."""

    def __init__(self, path, arguments, cwd=".", env=os.environ, stderr=None):
        self.arguments = arguments
        self.link = socket.socket(socket.AF_UNIX)
        weakref.finalize(self, self.link.close)
        self.link.connect(path)
        socket.send_fds(self.link, [b"."], [0, 1, stderr.fileno() if stderr else 2])
        self.link.sendall(
            json.dumps([arguments, os.path.abspath(cwd), dict(env)]).encode()
        )
        self.link.shutdown(socket.SHUT_WR)
        (self.pid,) = NUMBER.unpack(self.link.recv(NUMBER.size))

    def wait(self, timeout=None):
        if not select.select([self.link], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(self.arguments, timeout)
        # Other calls and threads need the exit code too.
        return NUMBER.unpack(self.link.recv(NUMBER.size, socket.MSG_PEEK))[0]

    def poll(self):
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


@cache
def server_for(*groups):
    """Start a server that ends with this process, and return the path of its socket."""
    command = [sys.executable, __file__, "serve", *groups]
    server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(server.communicate)
    return server.stdout.readline().decode().strip()


def start(module, *arguments, **options):
    """Start "python -m" with a module.  Only Django's own commands get Django."""
    groups = ["psycopg", "django"] if module == "django" else ["psycopg"]
    return Process(server_for(*groups), ["-m", module, *arguments], **options)


def serve(groups):
    """Return a client's connection in a new process.  The server itself exits."""
    gc.disable()
    for group in groups:
        for module in GROUPS[group]:
            importlib.import_module(module)
    gc.freeze()  # Otherwise each collection would copy the pages that the forks share.
    gc.enable()

    directory = tempfile.mkdtemp(dir="/tmp")  # A socket's path must be short.
    with socket.create_server(f"{directory}/socket", family=socket.AF_UNIX) as listener:
        print(listener.getsockname(), flush=True)
        while 0 not in select.select([0, listener], [], [])[0]:
            link, _ = listener.accept()
            if os.fork() == 0:
                return link
            link.close()
            reap()
    reap()
    shutil.rmtree(directory)
    sys.exit()


def reap():
    """Collect the ended forks.  With SIG_IGN, no suite would count their CPU time."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def fork_command(link):
    """Return a client's request in a new process, and report that process's exit."""
    _, descriptors, _, _ = socket.recv_fds(link, 1, 3)
    with link.makefile() as file:
        request = json.load(file)
    pid = os.fork()
    if pid == 0:
        link.close()
        for standard, descriptor in enumerate(descriptors):
            os.dup2(descriptor, standard)
            os.close(descriptor)
        return request
    with suppress(ConnectionError):
        link.sendall(NUMBER.pack(pid))
        link.sendall(NUMBER.pack(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))
    os._exit(0)


def search_path():
    return [each for each in os.environ.get("PYTHONPATH", "").split(":") if each]


def run(arguments, directory, environment):
    """Do the rest of what a new interpreter does."""
    installed = [each for each in sys.path[1:] if each not in search_path()]
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:] = [directory, *search_path(), *installed]
    sys.orig_argv = [sys.executable, *arguments]
    match arguments:
        case ["-m", module, *rest]:
            sys.argv = ["-m", *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", code, *rest]:
            sys.argv = ["-c", *rest]
            exec(code, {"__name__": "__main__"})
        case [script, *_]:
            sys.argv = arguments
            sys.path[0] = os.path.dirname(os.path.abspath(script))
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(*fork_command(serve(sys.argv[2:])))
    else:
        sys.exit(Process(sys.argv[2], sys.argv[3:]).wait())
