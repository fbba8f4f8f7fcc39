"""Find out whether a pooler passes a session to other clients between transactions.

A pooler in session mode invents the pid too, but its clients can keep session locks.
"""

import selectors
from collections.abc import Callable
from contextlib import closing
from typing import Any

import psycopg

_PID = "SELECT pg_catalog.pg_backend_pid()"
_ADDRESS = "SELECT pg_catalog.concat(pg_catalog.inet_client_addr())"  # of the pooler
_ROUNDS = 12
_PATIENCE = 2  # seconds for each answer, because the pooler may be full


class Pooler:
    """The way from one process to its database.  connect opens a further connection."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self.connect = connect
        self.has_transaction_mode: bool | None = None

    def is_in_transaction_mode(self, ask: Callable[[str], Any], known_pid: int) -> bool:
        """Test a new connection.  ask runs a query there, and ends its transaction.

        Return true if the test fails, because that is the safe answer.
        """
        if int(ask(_PID)) == known_pid:
            return False
        if self.has_transaction_mode is None:
            try:
                self.has_transaction_mode = not self.keeps_session(ask)
            except psycopg.Error, TimeoutError:
                return True
        return self.has_transaction_mode

    def keeps_session(self, ask: Callable[[str], Any]) -> bool:
        """Return true if further connections suggest that ask keeps its session."""
        addresses = set()
        for _ in range(_ROUNDS):
            with closing(self.connect()) as other:
                # connect may bypass the pooler, and the test then proves nothing.
                if int(_value(other.pgconn, _PID)) == other.info.backend_pid:
                    return False
                # A pool lends either the session that it got last, or each one in turn.
                pid = int(ask(_PID))
                if int(ask(_PID)) != pid or int(_value(other.pgconn, _PID)) == pid:
                    return False
                addresses.add(_value(other.pgconn, _ADDRESS))
        # A load balancer may have led all those connections to other poolers.
        return ask(_ADDRESS) in addresses


def _value(pgconn: Any, query: str) -> str:
    """Return the result of a query.  Raise TimeoutError if no session is free."""
    pgconn.send_query(query.encode())
    results = []
    with selectors.DefaultSelector() as selector:
        selector.register(pgconn.socket, selectors.EVENT_READ)
        while True:
            while pgconn.is_busy():
                if not selector.select(_PATIENCE):
                    raise TimeoutError
                pgconn.consume_input()
            if (result := pgconn.get_result()) is None:
                break
            results.append(result)
    if not results[0].ntuples:
        raise psycopg.errors.error_from_result(results[0])
    return str((results[0].get_value(0, 0) or b"").decode())
