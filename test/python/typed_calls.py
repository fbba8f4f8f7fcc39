"""Input for mypy, which must refuse exactly the calls with an "ignore" comment."""

from uuid import UUID

from psycopg import Connection
from sqlalchemy.ext.asyncio import AsyncSession

from pg_ruststream import cron, handler, queue, task
from pg_ruststream.django import backend, options


@task
def only_arguments(id: UUID, n: int = 1) -> None:
    pass


@task
def with_connection(connection: Connection, id: UUID, n: int = 1) -> None:
    pass


@task
async def with_session(session: AsyncSession, id: UUID, n: int = 1) -> None:
    pass


@task(queue="mail")
def only_arguments_and_options(id: UUID, n: int = 1) -> None:
    pass


@task(queue="mail")
def with_connection_and_options(connection: Connection, id: UUID, n: int = 1) -> None:
    pass


@task(queue="mail")
async def with_session_and_options(session: AsyncSession, id: UUID, n: int = 1) -> None:
    pass


async def calls(c: Connection, id: UUID) -> None:
    only_arguments.enqueue(c, id, n=2)
    only_arguments.enqueue(c, "7")  # type: ignore[arg-type]
    with_connection.enqueue(c, id, n=2)
    with_connection.enqueue(c, "7")  # type: ignore[arg-type]
    with_session.enqueue(c, id, n=2)
    with_session.enqueue(c, "7")  # type: ignore[arg-type]
    only_arguments_and_options.enqueue(c, id, n=2)
    only_arguments_and_options.enqueue(c, "7")  # type: ignore[arg-type]
    with_connection_and_options.enqueue(c, id, n=2)
    with_connection_and_options.enqueue(c, "7")  # type: ignore[arg-type]
    with_session_and_options.enqueue(c, id, n=2)
    with_session_and_options.enqueue(c, "7")  # type: ignore[arg-type]

    only_arguments.enqueue(c)  # type: ignore[call-arg]
    with_connection.using(delay=1).enqueue(c, id, m=2)  # type: ignore[call-arg]
    await with_session.enqueue_async(c, id=id)
    await with_session.enqueue_async(c, id, 2, 3)  # type: ignore[call-arg]


def declared_options(of_django: backend.Task) -> None:
    task(max_attempts=3, timeout=0.5, delay=60, unique_key=7)
    task(replace_key=7)
    task(max_retries=3)  # type: ignore[call-overload]
    task(timeout="1 min")  # type: ignore[call-overload]
    cron("5 min", queue="mail", atomic=True)
    cron("5 min", debounce=1)  # type: ignore[call-arg]
    cron("5 min", timeout="1 min")  # type: ignore[arg-type]
    cron("5 min")(only_arguments).enqueue(None, "7")  # type: ignore[arg-type]
    handler("notes", timeout=1)
    handler("notes", queue="mail")  # type: ignore[call-arg]
    queue("mail", lease="1 min", backoff="linear", rate_limit=10)
    queue("mail", timeout=1)  # type: ignore[call-arg]
    queue("mail", backoff="random")  # type: ignore[arg-type]
    options(atomic=True, debounce=5)
    options(queue="mail")  # type: ignore[call-arg]
    options(atomic="yes")  # type: ignore[arg-type]
    only_arguments.using(delay="1 min")  # type: ignore[arg-type]
    of_django.using(queue_name="mail", partition_key=7)
    of_django.using(countdown=60)  # type: ignore[call-arg]
    of_django.using(priority="high")  # type: ignore[arg-type]
