"""A worker of the library in src/python."""

import os

import ruststream
from handler import handle

ruststream.handler('tasks')(lambda connection, row: handle(connection.execute, row['id']))
ruststream.Worker(os.environ['DATABASE_URL'], concurrency=2).run()
