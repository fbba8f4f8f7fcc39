"""Let claims skip a task whose ack has had no answer for longer than its lease.

Such a task is due again, so each claim would find it first.  But we must not start it
again, and we must not renew its lease, because the ack may still arrive with the old token.
So the claim's transaction moves the end of the lease into the future, claims, and moves it
back.  No other session sees a change, and another worker can still take the task.
"""

from psycopg.sql import Identifier, quote

from ..execution.deliveries import Subscription
from .sessions import Session

# Hours have the same length in each time zone, so the way back is exact.
_SHIFT = "'876000 hours'::pg_catalog.interval"


def hide(session: Session, subscription: Subscription, ids: list[str]) -> list[str]:
    """Hide the rows whose leases have expired, and return their ids for `reveal`."""
    id, until = _columns(subscription)
    # A claim skips a locked row anyway, as after an ack whose commit is waiting.
    rows = session.run(
        "SAVEPOINT ruststream_unanswered",
        f"SELECT {id}::pg_catalog.text FROM {subscription.table}"
        f" WHERE {id} = ANY ({quote(ids)})"
        f" AND {until} OPERATOR(pg_catalog.<=) pg_catalog.clock_timestamp()"
        " FOR NO KEY UPDATE SKIP LOCKED",
    )
    hidden = [id for (id,) in rows]
    if hidden:
        session.run(_shift(subscription, hidden, "+"))
    return hidden


def reveal(
    session: Session, subscription: Subscription, hidden: list[str], has_claimed: bool
) -> None:
    """Restore the leases.  After an empty claim, leave no new versions of the rows."""
    if has_claimed:
        session.run(_shift(subscription, hidden, "-"))
    else:
        session.run("ROLLBACK TO ruststream_unanswered")


def _columns(subscription: Subscription) -> tuple[str, str]:
    """Return the quoted names of the id and of the lease."""
    id, until = subscription.id_column, subscription.lease_column or ""
    return Identifier(id).as_string(None), Identifier(until).as_string(None)


def _shift(subscription: Subscription, ids: list[str], sign: str) -> str:
    id, until = _columns(subscription)
    return (
        f"UPDATE {subscription.table}"
        f" SET {until} = {until} OPERATOR(pg_catalog.{sign}) {_SHIFT}"
        f" WHERE {id} = ANY ({quote(ids)})"
    )
