"""The worker of examples/workers/python."""

from handler import handle
from worker import run

run('tasks', lambda connection, task: handle(connection.execute, task.id), parallel=2)
