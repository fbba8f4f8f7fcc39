"""The application of python_updates.pl, which runs with this package or an earlier one.

As a program, it enqueues the six numbers from its argument on, each in another way.
"""

import asyncio
import os
import sys

import psycopg

import pg_ruststream

INSERT = "INSERT INTO done VALUES (%s)"


@pg_ruststream.task(name="insert")
def insert(connection, n):
    connection.execute(INSERT, [n])


@pg_ruststream.task(name="insert_later", debounce=0.01)
def insert_later(connection, n):
    connection.execute(INSERT, [n])


@pg_ruststream.cron("0 3 1 1 *", name="yearly")
def yearly(connection, at):
    connection.execute(INSERT, [-1])


async def enqueue_async(url, n):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await insert.enqueue_async(connection, n)


def enqueue_with_sqlalchemy(url, n):
    from sqlalchemy import create_engine
    from sqlalchemy.orm import Session

    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    with Session(engine) as session, session.begin():
        insert.enqueue(session, n)


def enqueue_with_django(url, n):
    """Enqueue a task of Django, which no worker of the test runs, and read its result."""
    import django
    from django.conf import settings

    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.rpartition("/")[2],
        "USER": "app",
    }
    settings.configure(
        INSTALLED_APPS=["pg_ruststream.django"], DATABASES={"default": database}
    )
    django.setup()
    from django.db import connection
    from updated_django_tasks import remind

    insert.enqueue(connection, n)
    result = remind.enqueue()
    result.refresh()
    assert result.status == "READY"
    with connection.cursor() as cursor:
        task_id = result.id.partition("-")[0]
        cursor.execute("DELETE FROM ruststream_tasks.task WHERE id = %s", [task_id])
        assert cursor.rowcount == 1


def main(url, first):
    with psycopg.connect(url) as connection:
        insert.enqueue(connection, first)
        insert.enqueue_many(connection, [(first + 1,)])
        insert_later.enqueue(connection, first + 2)
    asyncio.run(enqueue_async(url, first + 3))
    enqueue_with_sqlalchemy(url, first + 4)
    enqueue_with_django(url, first + 5)


if __name__ == "__main__":
    main(os.environ["DATABASE_URL"], int(sys.argv[1]))
