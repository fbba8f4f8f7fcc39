"""Keep a task's own transactions from leaving state with a pooler in transaction mode.

Each transaction visits a session, which the pooler passes on as soon as it is idle:

    BEGIN; read the settings; apply the task's settings .. the task's statements ..
    refuse session locks; COMMIT; BEGIN; read the settings; reset; COMMIT

Our statements on each of these lines are one message.  The settings of the second reading
travel to the task's next transaction.  A statement in autocommit mode gets a transaction
for this purpose.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from .adapters import sqlstate
from .resets import Baseline

_CUSTOM_NAMES = """SELECT pg_catalog.json_agg(pg_catalog.lower(name))::pg_catalog.text
    FROM ruststream_internal.custom_setting_names(NULL) AS name
    WHERE name OPERATOR(pg_catalog.~) '^(?!ruststream_session[.])[[:alnum:]_$]+[.]'"""

# Functions often make these settings.  We learn other built-in ones from the task's
# statements, because pg_settings would take longer than all other steps together.
_COMMON = [
    "search_path",
    "timezone",
    "datestyle",
    "intervalstyle",
    "row_security",
    "default_transaction_isolation",
    "default_transaction_read_only",
    "default_transaction_deferrable",
]

# These come last, because the task's role may be unable to make the other settings.
_ROLES = ["session_authorization", "role"]
_OF_TRANSACTION = {
    "transaction_isolation",
    "transaction_read_only",
    "transaction_deferrable",
}

_LOCKS = """FROM pg_catalog.pg_lock_status() WHERE locktype OPERATOR(pg_catalog.=) 'advisory'
    AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()"""

# Any function may take a session lock, and only the server's list of all locks shows it.
# That list does not tell session locks from those of the transaction, but unlocking does.
_REFUSE_LOCKS = f"""DO $$
DECLARE
    held bigint;
BEGIN
    PERFORM {_LOCKS};
    IF NOT FOUND THEN
        RETURN;
    END IF;
    GET DIAGNOSTICS held = ROW_COUNT;
    PERFORM pg_catalog.pg_advisory_unlock_all();
    IF pg_catalog.count(*) OPERATOR(pg_catalog.<) held {_LOCKS} THEN
        RAISE feature_not_supported USING
            MESSAGE = 'a session lock cannot outlast its transaction behind this pooler',
            DETAIL = 'The pooler passes the session to other clients after each commit.',
            HINT = 'Make the task atomic, call begin() first, or use pg_advisory_xact_lock.';
    END IF;
END $$"""

# This returns no row if the transaction has not written.
_TRANSACTION_ID = """SELECT id::pg_catalog.text
    FROM pg_catalog.pg_current_xact_id_if_assigned() AS id WHERE id IS NOT NULL"""

# The errors of a statement that cannot run, or cannot commit, in a transaction block.
_NEEDS_NO_BLOCK = "25001", "2D000"

_COMMENT = r"--[^\n]*+|/\*.*?\*/"
_START = rf"(?:\s|{_COMMENT})*+"
_NOISE = rf"(?:{_START}(?:work|transaction))?(?:{_START}and\s+no\s+chain)?"
_END = rf"{_NOISE}(?:[\s;]|{_COMMENT})*+\Z"
_FLAGS = re.IGNORECASE | re.DOTALL
_BEGIN = re.compile(_START + r"(?:begin|start)\b", _FLAGS)
_COMMIT = re.compile(_START + r"(?:commit|end)" + _END, _FLAGS)
_ROLLBACK = re.compile(_START + r"(?:rollback|abort)" + _END, _FLAGS)
# These must precede the first query of a transaction, and so our queries too.
_MODE = re.compile(_START + r"(?:begin|start|set\s+transaction)\b[^;]*[\s;]*\Z", _FLAGS)
_NEEDS_NO_SNAPSHOT = re.compile(r"\b(?:isolation|deferrable|snapshot)\b", _FLAGS)
# Above read committed, a LOCK protects the later queries only if it precedes the snapshot.
_LOCK = re.compile(_START + r"lock\b[^;]*[\s;]*\Z", _FLAGS)
# A SET that we can send again as it is.  The driver would replace a percent sign.
_REPEATABLE = re.compile(_START + r"set\s[^;%]*[\s;]*\Z", _FLAGS)
# Constants, quoted names and comments.
_QUOTED = re.compile(
    r"""\be'(?:[^'\\]|\\.)*+'|'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/|(\$(?!\d)\w*\$).*?\1""",
    _FLAGS,
)
# The body of a function in standard SQL, whose END commits nothing.
_BODY = re.compile(r"\bbegin\s+atomic\b(?:.*?;)??\s*end\b", _FLAGS)
_ENDS = re.compile(
    rf"(?:\A|;)\s*(?:commit|end|rollback|abort){_NOISE}\s*(?:;|\Z)", _FLAGS
)

_SET = re.compile(
    r"""(?:\A|;|\$|\bbegin\b)\s*set\s+(?:session\s+)?([\w"$.]+)(?:\s*=|\s+to\b)""",
    _FLAGS,
)
_SET_CONFIG = re.compile(r"\bset_config\s*\(\s*(?:'([\w$.]+)'|([%$]))", _FLAGS)
_QUOTED_NAME = re.compile(r"'([\w$]+\.[\w$.]+)'")


def _literal(value: str) -> str:
    """Quote a text, whatever standard_conforming_strings is."""
    return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


class Visits:
    """The transactions of one connection, except the one that commits with the ack.

    call runs a coroutine function with an adapter and the driver's connection.
    """

    def __init__(self, baseline: Baseline, call: Callable[[Any], Any]) -> None:
        self.baseline = baseline
        self.call = call
        self.is_paused = False  # Other code cares for the session.
        self.reset = ""  # ends the present visit, and is empty between visits
        self.found: dict[str, str | None] = {}  # the settings at the visit's start
        self.carried: dict[str, str] = {}  # the settings at the end of the last one
        self.changed: set[str] = set()  # those of them that the task has made
        self.names: set[str] = set()  # of the settings in the task's statements
        self.prelude: list[str] = []  # the visit's statements, if each is a SET
        self.send("BEGIN")
        self.known_names = {
            *_ROLES,
            *_COMMON,
            *json.loads(self.ask(_CUSTOM_NAMES) or "[]"),
        }
        self.send("COMMIT")

    def send(self, *statements: str) -> None:
        self.call(lambda adapter, inner: adapter.send(inner, *statements))

    def ask(self, *statements: str) -> Any:
        return self.call(lambda adapter, inner: adapter.command(inner, *statements))

    def status(self) -> int:
        async def status(adapter: Any, inner: Any) -> int:
            return int(adapter.status(inner))

        return int(self.call(status))

    def forget_task(self) -> None:
        """Drop the settings of a task that returns its connection."""
        self.carried.clear()
        self.changed.clear()
        self.names.clear()
        self.baseline.carried = []

    def execute(
        self,
        run: Callable[[], Any],
        query: Any,
        parameters: Any,
        begin: Callable[[str], Any] | None,
    ) -> Any:
        """Return the result of run, which executes a query.

        begin returns the rows of a statement that it runs after the driver's BEGIN.  It is
        None in autocommit mode.
        """
        if isinstance(query, Composable):
            query = query.as_string(None)
        text = (
            query.decode(errors="replace") if isinstance(query, bytes) else str(query)
        )
        if self.is_paused:
            return run()
        if _MODE.match(text):
            if self.prelude and _NEEDS_NO_SNAPSHOT.search(text):
                return self.run_before_prelude(run)
            return run()
        # The task's settings may decide which table it locks, and only a visit has them.
        if _LOCK.match(text) and not self.reset and self.changed <= {"timezone"}:
            return run()
        if _COMMIT.match(text) or _ROLLBACK.match(text):
            self.leave(commits=bool(_COMMIT.match(text)))
            return run()
        if ";" in text and _ENDS.search(_BODY.sub(" ", _QUOTED.sub(" ", text))):
            raise RuntimeError(
                "behind this pooler, a text with several statements cannot end a"
                " transaction: execute COMMIT or ROLLBACK separately"
            )
        self.note_names(text, parameters)
        is_first = self.status() == TransactionStatus.IDLE
        is_alone = begin is None and is_first
        if is_alone and _BEGIN.match(text):  # The task will end this transaction.
            self.enter(begin)
            return run()
        prelude = self.prelude
        try:
            with self.around(begin):
                result = run()
                if (is_first or prelude) and _REPEATABLE.match(text):
                    self.prelude = [*prelude, text]
                return result
        except Exception as error:
            if not is_alone or sqlstate(error) not in _NEEDS_NO_BLOCK:
                raise
            # Django sets the time zone on each connection, and the pooler carries it.
            if names := sorted(self.changed - {"timezone"}):
                raise RuntimeError(
                    f"behind this pooler, the task's {', '.join(names)} cannot reach"
                    " a statement outside a transaction: run that statement before"
                    " the SET, or on a direct connection"
                ) from error
        return run()

    def run_before_prelude(self, run: Callable[[], Any]) -> Any:
        """Begin the transaction again in the same session, with run as its first statement.

        A SET may precede SET TRANSACTION, as that of django-tenants always does.  But our
        query before that SET has taken a snapshot.
        """
        # Code that bypasses us may have written, and a rollback would lose that silently.
        if self.ask(_TRANSACTION_ID):
            return run()
        self.send("ROLLBACK AND CHAIN")
        result = run()
        for expression in self.baseline.carried:
            self.send(f"SELECT {expression}")
        for statement in self.prelude:
            self.send(statement)
        return result

    def note_names(self, text: str, parameters: Any) -> None:
        """Remember the settings that a statement may make."""
        names = _SET.findall(re.sub(_COMMENT, " ", text))
        for name, is_parameter in _SET_CONFIG.findall(text):
            names += _QUOTED_NAME.findall(repr(parameters)) if is_parameter else [name]
        self.names.update(name.replace('"', "").lower() for name in names)

    @contextmanager
    def around(self, begin: Callable[[str], Any] | None) -> Iterator[None]:
        """Surround statements.  In autocommit mode, also commit them."""
        self.prelude = []
        if self.is_paused:
            yield
        elif begin is None and self.status() == TransactionStatus.IDLE:
            with self.ending(is_ours=True):
                self.enter(begin)
                yield
        else:
            self.enter(begin)
            yield

    @contextmanager
    def ending(self, is_ours: bool = False) -> Iterator[None]:
        """Surround the body of a transaction, and leave the session afterwards."""
        try:
            yield
        except BaseException:
            self.leave(commits=False, is_ours=is_ours)
            raise
        self.leave(commits=True, is_ours=is_ours)

    def settings(self) -> str:
        """Return an expression for the session's settings, as a JSON object."""
        names = ",".join((self.known_names | self.names) - _OF_TRANSACTION)
        return (
            "(SELECT pg_catalog.json_object_agg(name, pg_catalog.current_setting(name, true))"
            f" FROM pg_catalog.string_to_table({_literal(names)}, ',') AS name)"
        )

    def first_statements(self) -> list[str]:
        """Return statements that apply the task's defaults, which BEGIN could not see."""
        return [
            f"SET {name} = {_literal(self.carried['default_' + name])}"
            for name in _OF_TRANSACTION
            if f"default_{name}" in self.changed
        ]

    def enter(self, begin: Callable[[str], Any] | None) -> None:
        """Start a visit, unless the present transaction has one."""
        status = self.status()
        is_new = status == TransactionStatus.IDLE
        if not is_new and (self.reset or status != TransactionStatus.INTRANS):
            return
        # If the transaction is older, the task's SET LOCAL would count as the session's,
        # and we must not overwrite it needlessly.
        reset = self.baseline.reset_text() if is_new else "NULL"
        columns = [
            f"pg_catalog.json_build_array({reset}, {self.settings()})::pg_catalog.text",
            *(self.baseline.carried if is_new else self.assignments(self.changed)),
        ]
        if is_new:  # Another client's lock would count as the task's.
            columns.append("pg_catalog.pg_advisory_unlock_all()")
        query = f"SELECT {','.join(columns)}"
        # A new connection has no baseline yet.
        self.reset = self.baseline.reset or "BEGIN; COMMIT"
        if not is_new:
            answer = self.ask(query)
        elif begin:
            for statement in self.first_statements():
                begin(statement)
            answer = begin(query)[0][0]
        else:
            answer = self.ask("BEGIN", *self.first_statements(), query)
        reset, self.found = json.loads(answer)
        self.reset = reset or self.reset

    def leave(self, commits: bool, is_ours: bool = False) -> None:
        """End the visit and its transaction.  Raise an error if the commit fails.

        Unless the transaction is ours, leave an empty one for the driver to end.
        """
        reset, self.reset = self.reset, ""
        self.prelude = []
        if not reset:
            return
        last = [] if is_ours else ["BEGIN"]
        if not commits or self.status() != TransactionStatus.INTRANS:
            self.roll_back(reset, *last)
            return
        # An error in COMMIT itself would return the session to the pooler, and so would a
        # later error outside a transaction block.
        first = ["SET CONSTRAINTS ALL IMMEDIATE", _REFUSE_LOCKS, "COMMIT", "BEGIN"]
        query = f"SELECT {self.settings()}::pg_catalog.text"
        rest = [reset.removeprefix("BEGIN;"), *last]
        try:
            settings = self.call(
                lambda adapter, inner: adapter.ask_between(inner, first, query, rest)
            )
        except BaseException:
            self.roll_back(reset)  # After an error, the driver may end no transaction.
            raise
        if settings:
            self.carry(json.loads(settings))

    def roll_back(self, *reset: str) -> None:
        """Reset the session.  After an error, close it, which the next statement reports."""
        try:
            first = [] if self.status() == TransactionStatus.IDLE else ["ROLLBACK"]
            self.send(*first, *reset)
        except BaseException as error:
            self.call(lambda adapter, inner: adapter.abandon(inner))
            if not isinstance(error, Exception):
                raise

    def carry(self, values: dict[str, str | None]) -> None:
        """Remember the session's settings for the task's next transaction.

        That includes the unchanged ones.  The task may have set a value that this session
        had already, and that the next session lacks.
        """
        settings = {name: value for name, value in values.items() if value is not None}
        for name, value in settings.items():
            if value != (self.found.get(name) or "") or (value and name in self.names):
                self.changed.add(name)
        self.carried = settings
        self.baseline.carried = self.assignments(settings)

    def assignments(self, names: Collection[str]) -> list[str]:
        """Return expressions that repeat these carried settings.

        They skip an equal value, which may be privileged.
        """
        ordered = [n for n in self.carried if n not in _ROLES] + _ROLES
        values = {n: self.carried[n] for n in ordered if n in names}
        if not values:
            return []
        return [
            "(SELECT pg_catalog.count(pg_catalog.set_config(key, value, false))"
            f" FROM pg_catalog.json_each_text({_literal(json.dumps(values, ensure_ascii=False))})"
            " WHERE (pg_catalog.current_setting(key, true) OPERATOR(pg_catalog.=) value)"
            " IS NOT TRUE)"
        ]
