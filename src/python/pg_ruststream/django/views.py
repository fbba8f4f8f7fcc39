"""Drop the views that read some columns, and create them again as they were.

PostgreSQL refuses to change the type of a column that a view reads.  A derived table
and its subscription survive the drop of their view, and a repeated call of derive
converts the table's columns.  A materialized view does not survive, so its indexes,
grants and comments are saved as statements.

All of this must happen in one transaction.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from django.core.management.base import CommandError
from django.db import connection

from ..api.extension import HAS_VIEWS

# The views that read a relation, or only one of its columns.
READERS = """
SELECT DISTINCT c.oid::regclass::text
FROM pg_depend AS d JOIN pg_rewrite AS r ON (r.tableoid, r.oid) = (d.classid, d.objid)
    JOIN pg_class AS c ON c.oid = r.ev_class
    LEFT JOIN pg_attribute AS a ON (a.attrelid, a.attnum) = (d.refobjid, d.refobjsubid)
WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = to_regclass(%(name)s)
    AND r.ev_type = '1' AND c.oid <> d.refobjid
    AND (%(column)s::name IS NULL OR a.attname = %(column)s)
ORDER BY 1
"""

VIEW = """
SELECT k, pg_get_userbyid(c.relowner), c.relowner = r.oid,
    concat('CREATE ', k, ' ', c.oid::regclass,
        ' WITH (' || array_to_string(c.reloptions, ', ') || ')',
        ' TABLESPACE ' || quote_ident(t.spcname),
        ' AS ', rtrim(pg_get_viewdef(c.oid), ';'),
        CASE WHEN NOT c.relispopulated THEN ' WITH NO DATA' END)
FROM pg_class AS c LEFT JOIN pg_tablespace AS t ON t.oid = c.reltablespace,
    concat(CASE c.relkind WHEN 'm' THEN 'MATERIALIZED ' END, 'VIEW') AS k, pg_roles AS r
WHERE c.oid = %(name)s::regclass AND r.rolname = current_user
"""

# The privileges on a relation and on its columns.
PRIVILEGES = """
SELECT p.*, coalesce(nullif(p.grantee, 0)::regrole::text, 'PUBLIC') AS role, o.columns
FROM (SELECT coalesce(relacl, acldefault('r', relowner)), '' FROM pg_class
        WHERE oid = %(name)s::regclass
    UNION ALL SELECT attacl, format('(%%I)', attname) FROM pg_attribute
        WHERE attrelid = %(name)s::regclass) AS o (acl, columns),
    aclexplode(o.acl) AS p
"""

# The statements that restore the objects which DROP removes together with a view.
PARTS = f"""
WITH v AS (SELECT %(name)s::regclass AS oid)
SELECT pg_get_indexdef(indexrelid) FROM pg_index, v WHERE indrelid = v.oid
UNION ALL SELECT pg_get_triggerdef(t.oid) FROM pg_trigger AS t, v WHERE tgrelid = v.oid
UNION ALL SELECT pg_get_ruledef(r.oid) FROM pg_rewrite AS r, v
    WHERE ev_class = v.oid AND ev_type <> '1'
UNION ALL SELECT pg_get_statisticsobjdef(s.oid) FROM pg_statistic_ext AS s, v
    WHERE stxrelid = v.oid
UNION ALL SELECT format('ALTER VIEW %%s ALTER %%I SET DEFAULT %%s',
        v.oid, attname, pg_get_expr(adbin, adrelid))
    FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum), v
    WHERE adrelid = v.oid
UNION ALL SELECT format('COMMENT ON %%s %%s IS %%L',
        CASE objsubid WHEN 0 THEN o.type ELSE 'column' END, o.identity, description)
    FROM pg_description, pg_identify_object(classoid, objoid, objsubid) AS o, v
    WHERE (classoid, objoid) = ('pg_class'::regclass, v.oid)
UNION ALL SELECT format('GRANT %%s %%s ON %%s TO %%s %%s', privilege_type, columns,
        v.oid, role, CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END)
    FROM ({PRIVILEGES}) AS p, v
"""

# Each derived view and its target, with the statement of ruststream.definitions().
DERIVED = """
SELECT t.view::text, t.target::text, d.statement
FROM ruststream_internal.visible_target AS t
    JOIN ruststream_internal.visible_subscription AS s ON s.target = t.target
    JOIN ruststream_internal.definition AS d ON d.subscription_id = s.id
WHERE d.missing IS NULL
ORDER BY s.id
"""

# The argument for resume, if a derived table comes from a dump and was not resumed.
UNCONFIRMED = """
SELECT quote_literal(s.name)
FROM ruststream_internal.visible_subscription AS s JOIN pg_class AS c ON c.oid = s.target
WHERE s.target = %(name)s::regclass AND s.is_restored AND c.relkind <> 'm'
"""


@dataclass
class View:
    """A view, with the statements that bring it back."""

    name: str
    kind: str
    create: str
    parts: list[str]
    derive: list[str]


def query(text: str, **values: Any) -> list[Any]:
    """Execute SQL on Django's connection, and return the rows."""
    with connection.cursor() as cursor:
        cursor.execute(text, values or None)
        return cursor.fetchall() if cursor.description else []


def readers(name: str, column: str | None = None) -> list[str]:
    """Return the views that read a relation, or one of its columns."""
    return [view for (view,) in query(READERS, name=name, column=column)]


@contextmanager
def _keeping_settings() -> Iterator[None]:
    """Undo the effects of SET LOCAL.

    A setting that the session had not set must not count as set afterwards, or later
    subscriptions would store the default search path as their own.  So restore NULL
    for it, and do so locally.
    """
    settings = "SELECT name, CASE source WHEN 'session' THEN setting END"
    settings += " FROM pg_settings WHERE context = 'user'"
    before = query(settings)
    yield
    for name, value in set(before) - set(query(settings)):
        query("SELECT set_config(%(name)s, %(value)s, true)", name=name, value=value)


def _save(name: str, calls: list[tuple[str, str, str]], saved: dict[str, View]) -> None:
    """Add a view to `saved`, behind all views that depend on it.

    `calls` has the rows of DERIVED.
    """
    if name in saved:
        return
    [(kind, owner, is_own, create)] = query(VIEW, name=name)
    if not is_own:
        raise CommandError(f"Only its owner {owner} can create the view {name} again.")
    derived = [(target, call) for view, target, call in calls if name in (view, target)]
    for target, _ in derived:
        # Repeating derive would confirm a table that the migration does not name.
        if rows := query(UNCONFIRMED, name=target):
            raise CommandError(
                f"The derived table {target} comes from a restored dump. Check that a"
                f" worker may replace its rows, run SELECT ruststream.resume({rows[0][0]}),"
                " and migrate again."
            )
    # derive may convert the columns of a target, so its readers must be dropped too.
    for relation in [name, *(target for target, _ in derived)]:
        for reader in readers(relation):
            _save(reader, calls, saved)
    parts = [part for (part,) in query(PARTS, name=name)]
    saved[name] = View(name, kind, create, parts, [call for _, call in derived])


def _restore(view: View) -> None:
    query(view.create)
    # Default privileges may have granted more than the old view had.
    for (role,) in query(
        f"SELECT DISTINCT role FROM ({PRIVILEGES}) AS p", name=view.name
    ):
        query(f"REVOKE ALL ON {view.name} FROM {role}")
    for statement in view.parts + view.derive:
        query(statement)


@contextmanager
def dropped(columns: list[tuple[int, str]]) -> Iterator[None]:
    """Surround a change of these columns, each given by its table's OID and its name."""
    saved: dict[str, View] = {}
    with _keeping_settings():
        # The server then qualifies all names and writes intervals as definitions does.
        query("SET LOCAL search_path = pg_catalog, pg_temp")
        query("SET LOCAL IntervalStyle = postgres")
        [(has_views,)] = query(HAS_VIEWS)
        calls = query(DERIVED) if has_views else []
        for oid, column in columns:
            [(table,)] = query("SELECT %(oid)s::regclass::text", oid=oid)
            for name in readers(table, column):
                _save(name, calls, saved)
        for view in saved.values():
            query(f"DROP {view.kind} {view.name}")
    yield
    for view in reversed(saved.values()):
        _restore(view)
