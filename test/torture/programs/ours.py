"""The handler for the worker in src/python."""

import pg_ruststream
from handler import handle

# The transaction begins only at the handler's write, so kills hit tasks with and without one.
pg_ruststream.handler('tasks')(lambda row: handle(lambda query: pg_ruststream.begin().execute(query), row['id']))
