"""The test calls the handler in a transaction, and rolls that back."""

import os

import psycopg

from reports import write_report
from worker import Task


def test_a_report_has_the_month_of_its_task():
    with psycopg.connect(os.environ.get("DATABASE_URL", "")) as connection:
        connection.execute("DELETE FROM report")
        write_report(connection, Task(id="1", attempt=1, payload={"month": 5}))
        assert connection.execute("SELECT month FROM report").fetchall() == [(5,)]
        connection.rollback()
