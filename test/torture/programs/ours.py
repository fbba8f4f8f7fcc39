"""A worker of the library in src/python."""

import os

import pg_ruststream
from handler import handle

pg_ruststream.handler('tasks')(lambda connection, row: handle(connection.execute, row['id']))
pg_ruststream.Worker(os.environ['DATABASE_URL'], concurrency=2).run()
