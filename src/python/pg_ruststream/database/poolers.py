"""Decide whether a pooler may pass a session to other clients between transactions.

No test can prove session mode, because a load balancer can lead each test connection to
another pooler.  So only the user can declare it.
"""

import os

_MODE = "RUSTSTREAM_POOL_MODE"

#: Ends each refusal that a pooler in session mode would not need.
SESSION_HINT = f"If the pooler has session mode, set {_MODE}=session."


def has_session_mode() -> bool:
    """Return true if the user has declared session mode.  Refuse an unknown mode."""
    mode = os.environ.get(_MODE) or "transaction"
    if mode not in ("session", "transaction"):
        raise ValueError(f"{_MODE} must be session or transaction, not {mode!r}")
    return mode == "session"


def is_shared(server_pid: int, driver_pid: int) -> bool:
    """Return true if a connection may lose its session.  A pooler invents the driver's pid."""
    return server_pid != driver_pid and not has_session_mode()
