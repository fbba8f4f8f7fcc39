"""A worker of the library in src/python."""

import os

import pg_ruststream
from handler import handle

# The transaction begins only at the handler's write, so kills hit tasks with and without one.
pg_ruststream.handler('tasks')(lambda row: handle(lambda query: pg_ruststream.begin().execute(query), row['id']))
pg_ruststream.Worker(os.environ['DATABASE_URL'], concurrency=2).run()
