"""Attempts whose leases were cleared, or set into the past, while their handlers ran.

Such a row is due although nobody has settled the attempt, so its task would start again
immediately, and for ever.  Only the dispatcher's thread calls this module.

Twin: src/cli/postgres/task.c
"""

import time

import psycopg
from psycopg.sql import quote

from ..database.adapters import Blocking, run_blocking
from ..execution.deliveries import LEASE_LOST, release
from ..execution.failures import Failure, fail, log_failure
from .jobs import Job
from .sessions import Session


def fail_attempt(session: Session, job: Job) -> bool:
    """Settle a job that has lost its lease as failed, and return true.

    The server accepts that only if the lease was cleared, and nothing else has changed.
    If the row has been claimed again or delayed since, only record the failure.
    Raise an error only if the connection is lost.
    """
    is_settled = False
    try:
        is_settled = _settle(session, job)
        # A settlement can also hit the later attempt, if that has cleared its lease too.
        task = job.delivery
        worker = job.subscription.storable(job.subscription.worker)
        values = task.subscription, task.id, task.attempt, task.lease, worker
        arguments = ", ".join(map(quote, values))
        with session.transaction():
            session.run(f"SELECT ruststream_internal.record_overtaken({arguments})")
    except psycopg.Error as error:
        if session.is_lost:
            raise
        session.log_error("cannot record the loss of a lease", error)
    return is_settled


def _settle(session: Session, job: Job) -> bool:
    error = RuntimeError("the task's lease was cleared while its handler ran")
    failure = Failure.of(error).after(job.has_written)
    seconds = job.seconds or job.running_time(time.monotonic())
    task = job.subscription, job.delivery, job.policy

    def log_error() -> None:
        log_failure(job.delivery, error, seconds)

    try:
        with session.connection() as connection:
            adapter = Blocking(session)
            run_blocking(fail(adapter, connection, *task, failure, seconds, log_error))
    except psycopg.Error as refusal:
        if refusal.sqlstate != LEASE_LOST:
            raise
        return False
    return True


def release_spent(session: Session, claimed: list[Job]) -> list[Job]:
    """Hand back the tasks that have used up their attempts with cleared leases.

    Return their jobs.  Each row keeps a lease that expires immediately, so the next claim
    makes the task dead without a start, as after a crash.  The caller commits.
    """
    spent = [job for job in claimed if _is_spent(session, job)]
    if spent:
        session.run(*(release(job.delivery, 0.001) for job in spent))
    return spent


def _is_spent(session: Session, job: Job) -> bool:
    subscription, task = job.subscription, job.delivery
    if task.attempt <= job.policy.max_attempts or not job.is_known:
        return False
    if subscription.is_spent(task, job.policy):
        return False  # This job makes the task dead.
    # The previous attempt may still run elsewhere, so a recent earlier loss counts too.
    return bool(
        session.run(
            "SELECT 1 FROM ruststream.failure"
            f" WHERE subscription = {quote(task.subscription)} AND id = {quote(task.id)}"
            f" AND sqlstate = '{LEASE_LOST}' AND worker IS NOT NULL"
            f" AND (attempt = {task.attempt - 1} OR attempt < {task.attempt}"
            f" AND at >= pg_catalog.now() - interval '{subscription.lease} s')"
        )
    )
