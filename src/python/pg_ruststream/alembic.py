"""Filters that keep Alembic's autogenerate from dropping the objects of ruststream."""

from functools import cache
from typing import Any

from .api import versions
from .api.definitions import SCHEMA

_SCHEMAS = {"ruststream", "ruststream_internal", SCHEMA}

# Only a subscription shows the roles of a queue's columns.  Without one, keep all columns.
_OBJECTS = """
WITH target AS (
    SELECT target::oid AS relation FROM ruststream_internal.visible_subscription
    WHERE target IS NOT NULL
), role AS (
    SELECT DISTINCT q.queue::oid AS relation, a.attnum, a.attname,
        r.key IN ('id_column', 'locked_until_column', 'processed_at_column', 'unique_key_column')
            IS NOT FALSE AS is_in_our_indexes
    FROM ruststream.stat_queue AS q
        LEFT JOIN ruststream.subscriptions AS s ON s.queue = q.queue
        LEFT JOIN jsonb_each_text(s.queue_settings) AS r ON right(r.key, 7) = '_column'
        JOIN pg_attribute AS a
            ON a.attrelid = q.queue AND a.attname = coalesce(r.value, a.attname)
), root AS (
    SELECT relation FROM role UNION TABLE target
), object (relation, kind, name) AS (
    SELECT relation, 'table', NULL::name FROM root
    UNION SELECT t.relid, 'table', NULL FROM root, pg_partition_tree(relation) AS t
    UNION SELECT relation, 'column', attname FROM role
    UNION SELECT relation, 'column', attname
    FROM target JOIN pg_attribute ON attrelid = relation
    UNION SELECT i.indrelid, 'index', c.relname
    FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid
    WHERE i.indisunique AND i.indrelid IN (TABLE target)
        OR (SELECT i.indkey::int2[] <@ array_agg(attnum) AND bool_or(is_in_our_indexes)
            FROM role WHERE relation = i.indrelid AND attnum = ANY (i.indkey))
        -- The delay index of create_queue has a CASE expression.
        OR i.indrelid IN (SELECT relation FROM role) AND '{case, partition_key}'
            <@ ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = i.indexrelid)
)
SELECT n.nspname, pg_table_is_visible(c.oid), c.relname, o.kind, o.name
FROM object AS o JOIN pg_class AS c ON c.oid = o.relation
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
"""


def filters(connection: Any) -> dict[str, Any]:
    """Return include_name and include_object for Alembic's context.configure.

    The filters skip our schemas.  They also skip these objects unless a model declares
    them: queues, derived tables, and the columns and indexes that
    those need.  The connection is a Connection of SQLAlchemy, whose role must own them.
    Autogenerate raises VersionMismatch if the database has another version of ruststream.
    """

    # Query only during autogenerate.  A query before context.configure would begin a
    # transaction, and Alembic would then leave the commit of an upgrade to its caller.
    @cache
    def objects() -> set[tuple[str | None, str, str, str | None]]:
        found: set[tuple[str | None, str, str, str | None]] = set()
        query = connection.exec_driver_sql
        versions.check(query(versions.INSTALLED).all())
        if query("SELECT to_regclass('ruststream.subscriptions')").scalar():
            for schema, is_visible, table, kind, name in query(_OBJECTS):
                found.add((schema, table, kind, name))
                if is_visible:
                    found.add((None, table, kind, name))
        return found

    def include_name(name: str | None, kind: str, parents: Any) -> bool:
        return kind != "schema" or name not in _SCHEMAS

    def include_object(
        item: Any, name: str | None, kind: str, is_reflected: bool, counterpart: Any
    ) -> bool:
        if counterpart is not None:
            return True
        if kind == "table":
            return (item.schema, name, kind, None) not in objects()
        if kind == "unique_constraint":
            kind = "index"
        key = item.table.schema, item.table.name, kind, name
        return not is_reflected or key not in objects()

    return {"include_name": include_name, "include_object": include_object}
