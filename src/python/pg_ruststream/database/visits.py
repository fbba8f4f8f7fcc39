"""Keep a task's own transactions from leaving state with a pooler in transaction mode.

Each transaction visits a session, which the pooler passes on as soon as it is idle:

    BEGIN; read the settings; apply the task's settings; COMMIT AND CHAIN
    .. the task's statements ..
    refuse session locks; COMMIT; BEGIN; read the settings; reset; COMMIT

Our statements on each of these lines are one message.  The settings of the second reading
travel to the task's next transaction.  A statement in autocommit mode gets a transaction
for this purpose.

The chain keeps the session, but drops the snapshot of our query.  So SET TRANSACTION and
LOCK can precede the task's snapshot, as on a direct connection.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from psycopg.pq import TransactionStatus

from .adapters import sqlstate
from .poolers import SESSION_HINT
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
            HINT = 'Make the task atomic, call begin() first, or use pg_advisory_xact_lock. '
                '{SESSION_HINT}';
    END IF;
END $$"""

# This carries our reading across the chain, because SHOW takes no snapshot.
_READING = "ruststream_session.visit"

# This replaces the reset while a new connection has no baseline.
_NO_RESET = "BEGIN; COMMIT"

# The errors of a statement that cannot run, or cannot commit, in a transaction block.
_NEEDS_NO_BLOCK, _CANNOT_COMMIT = "25001", "2D000"

_COMMENT = r"--[^\n]*+|/\*.*?\*/"
_START = rf"(?:\s|{_COMMENT})*+"
_NOISE = rf"(?:{_START}(?:work|transaction))?(?:{_START}and\s+no\s+chain)?"
_END = rf"{_NOISE}(?:[\s;]|{_COMMENT})*+\Z"
_FLAGS = re.IGNORECASE | re.DOTALL
_BEGIN = re.compile(_START + r"(?:begin|start)\b", _FLAGS)
_COMMIT = re.compile(_START + r"(?:commit|end)" + _END, _FLAGS)
_ROLLBACK = re.compile(_START + r"(?:rollback|abort)" + _END, _FLAGS)
# Constants, quoted names and comments.
_QUOTED = re.compile(
    r"""\be'(?:[^'\\]|\\.|'')*+'|'(?:[^']|'')*+'|"[^"]*"|"""
    rf"{_COMMENT}|(?P<tag>\$(?!\d)\w*\$).*?(?P=tag)",
    _FLAGS,
)
# The body of a function in standard SQL, whose END commits nothing.
_BODY = re.compile(r"\bbegin\s+atomic\b(?:.*?;)??\s*end\b", _FLAGS)
_ENDS = re.compile(
    rf"(?:\A|;)\s*(?:commit|end|rollback|abort){_NOISE}\s*(?:;|\Z)", _FLAGS
)

# A quoted text, with the words that make it a program or the name of a setting.
_IN_CONTEXT = re.compile(
    r"(?:(?P<do>\bdo\s*(?:language\s+\w+\s*)?)|(?P<call>\bset_config\s*\(\s*))?"
    rf"(?P<quoted>{_QUOTED.pattern})",
    _FLAGS,
)
_SET = re.compile(
    r"""(?:\A|;|\bbegin\b)\s*set\s+(?:session\s+)?([\w"$.]+)(?:\s*=|\s+to\b)""",
    _FLAGS,
)
_SET_CONFIG = re.compile(r"\bset_config\s*\(\s*(?:'([\w$.]+)'|([%$]))", _FLAGS)
_QUOTED_NAME = re.compile(r"'([\w$]+\.[\w$.]+)'")


def _literal(value: str) -> str:
    """Quote a text, whatever standard_conforming_strings is."""
    return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


def _refusal(reason: str) -> RuntimeError:
    return RuntimeError(f"behind this pooler, {reason}. {SESSION_HINT}")


def _code(text: str) -> str:
    """Remove comments and constants, except the body of DO and the names of settings."""

    def replace(match: re.Match[str]) -> str:
        quoted, tag = match["quoted"], match["tag"]
        if match["do"] and tag:
            return _code(quoted[len(tag) : -len(tag)])
        if match["do"] and quoted.startswith("'"):
            return _code(quoted[1:-1].replace("''", "'"))
        may_be_name = match["call"] or quoted.startswith('"')
        if may_be_name and re.fullmatch(r"""['"][\w$.]+['"]""", quoted):
            return match[0]
        return (match["call"] or "") + " "

    return _IN_CONTEXT.sub(replace, text)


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
        text: str,
        parameters: Any,
        begin: Callable[..., Any] | None,
    ) -> Any:
        """Return the result of run, which executes a text.

        begin runs statements after the driver's BEGIN, and returns the first value of the
        last one.  It is None in autocommit mode.
        """
        if self.is_paused:
            return run()
        if _COMMIT.match(text) or _ROLLBACK.match(text):
            self.leave(commits=bool(_COMMIT.match(text)))
            return run()
        if ";" in text and _ENDS.search(_BODY.sub(" ", _QUOTED.sub(" ", text))):
            raise _refusal(
                "a text with several statements cannot end a transaction:"
                " execute COMMIT or ROLLBACK separately"
            )
        self.note_names(text, parameters)
        is_alone = begin is None and self.status() == TransactionStatus.IDLE
        if is_alone and _BEGIN.match(text):  # The task will end this transaction.
            return self.run_begin(run, text)
        try:
            with self.around(begin):
                return run()
        except Exception as error:
            if is_alone and sqlstate(error) == _CANNOT_COMMIT:
                # Outside our block, the pooler would get the session before any reset.
                raise _refusal(
                    "CALL and DO cannot commit: use another alias or engine for that"
                ) from error
            if not is_alone or sqlstate(error) != _NEEDS_NO_BLOCK:
                raise
            # Django sets the time zone on each connection, and the pooler carries it.
            if names := sorted(self.changed - {"timezone"}):
                raise _refusal(
                    f"the task's {', '.join(names)} cannot reach"
                    " a statement outside a transaction: run that statement before"
                    " the SET, or on a direct connection"
                ) from error
        return run()

    def run_begin(self, run: Callable[[], Any], text: str) -> Any:
        """Return the result of run, which executes a text that starts with BEGIN."""
        # Further statements need the visit, and BEGIN must override the task's defaults.
        # The server applies the options of a second BEGIN, but logs a warning.
        if ";" in text.rstrip("; \n") or self.first_statements():
            self.enter(None)
            return run()
        result = run()
        self.enter_empty(self.ask)
        return result

    def note_names(self, text: str, parameters: Any) -> None:
        """Remember the settings that a statement may make."""
        if "set" not in text.lower():
            return
        code = _code(text)
        names = _SET.findall(code)
        for name, is_parameter in _SET_CONFIG.findall(code):
            names += _QUOTED_NAME.findall(repr(parameters)) if is_parameter else [name]
        self.names.update(name.replace('"', "").lower() for name in names)

    @contextmanager
    def around(self, begin: Callable[..., Any] | None) -> Iterator[None]:
        """Surround statements.  In autocommit mode, also commit them."""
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

    def enter(self, begin: Callable[..., Any] | None) -> None:
        """Start a visit, unless the present transaction has one."""
        status = self.status()
        if status == TransactionStatus.IDLE:
            self.enter_empty(begin or partial(self.ask, "BEGIN"))
        elif status == TransactionStatus.INTRANS and not self.reset:
            # Code that bypasses us has begun this transaction, so we cannot commit it.  Its
            # SET LOCAL would count as the session's, and we must not overwrite it needlessly.
            columns = [f"{self.settings()}::pg_catalog.text"]
            columns += self.assignments(self.changed)
            self.reset = self.baseline.reset or _NO_RESET
            self.found = json.loads(self.ask(f"SELECT {','.join(columns)}"))

    def enter_empty(self, ask: Callable[..., Any]) -> None:
        """Start a visit with ask, whose statements are the first of a transaction."""
        reset = self.baseline.reset_text()
        reading = f"pg_catalog.json_build_array({reset}, {self.settings()})"
        columns = [
            f"pg_catalog.set_config('{_READING}', {reading}::pg_catalog.text, false) IS NULL",
            *self.baseline.carried,
            # Another client's lock would count as the task's.
            "pg_catalog.pg_advisory_unlock_all()",
        ]
        self.reset = self.baseline.reset or _NO_RESET
        answer = ask(
            f"SELECT {','.join(columns)}",
            "COMMIT AND CHAIN",
            *self.first_statements(),
            f"SHOW {_READING}",
        )
        self.reset, self.found = json.loads(answer)

    def leave(self, commits: bool, is_ours: bool = False) -> None:
        """End the visit and its transaction.  Raise an error if the commit fails.

        Unless the transaction is ours, leave an empty one for the driver to end.
        """
        reset, self.reset = self.reset, ""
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
