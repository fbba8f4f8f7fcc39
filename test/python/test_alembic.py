"""Alembic's commands, with the filters in env.py as reference.md shows them."""

import re
from pathlib import Path

import pytest

import pg_ruststream

pytestmark = pytest.mark.long

ENV = """
from alembic import context
from sqlalchemy import NullPool, create_engine

url, target_metadata = context.config.attributes["project"]
with create_engine(url, poolclass=NullPool).connect() as connection:
    {}
    with context.begin_transaction():
        context.run_migrations()
"""


@pytest.fixture
def project(db, edition, tmp_path):
    """Provide a project's configuration, and its models.  It compares all schemas."""
    from alembic import command
    from alembic.config import Config
    from sqlalchemy import Column, Integer, MetaData, Table

    page = (Path(__file__).parents[2] / "docs/python/reference.md").read_text()
    [shown] = re.findall(r"^# env\.py\n(.*?)^```", page, re.M | re.S)
    shown = shown.replace("configure(", "configure(include_schemas=True, ")
    config = Config(str(tmp_path / "alembic.ini"))
    config.set_main_option("script_location", str(tmp_path / "migrations"))
    command.init(config, str(tmp_path / "migrations"))
    (tmp_path / "migrations/env.py").write_text(
        ENV.format(shown.replace("\n", "\n    "))
    )
    models = MetaData()
    Table("done", models, Column("n", Integer))
    config.attributes["project"] = f"postgresql+psycopg://app@/python_{edition}", models
    return config, models


def migrate(config):
    """Generate a migration and run it.  Return its operations, with their first names."""
    from alembic import command

    text = Path(command.revision(config, autogenerate=True).path).read_text()
    command.upgrade(config, "head")
    upgrade = text.partition("def downgrade")[0]
    return sorted(re.findall(r"^    op\.(\w+)\((?:op\.f\()?'(\w+)'", upgrade, re.M))


def test_only_the_applications_own_tables_are_dropped(db, url, edition, project):
    pg_ruststream.apply(url)
    db.execute("""
        CREATE TABLE obsolete (n int);
        SELECT ruststream.create_queue('unserved'), ruststream.create_queue('"Jobs"');
        SELECT ruststream.subscribe('jobs', '"Jobs"', NULL);
        CREATE TABLE parted (id uuid PRIMARY KEY) PARTITION BY HASH (id);
        CREATE TABLE leaf PARTITION OF parted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        SELECT ruststream.attach_queue('parted', 'id', delete_finished => true);
        CREATE SCHEMA other;
        SELECT ruststream.create_queue('other.obsolete')
        """)
    if edition == "extension":
        db.execute(
            "CREATE VIEW counted AS SELECT n, count(*) FROM done GROUP BY n;"
            "SELECT ruststream.derive('counts', 'counted', deltas => true)"
        )
    assert migrate(project[0]) == [("drop_table", "obsolete")]
    assert db.column("SELECT to_regclass('obsolete')") == [None]
    db.execute("DROP SCHEMA other CASCADE")


def test_a_model_need_not_declare_our_columns_and_indexes(db, edition, project):
    from sqlalchemy import BigInteger, Column, Integer, Table

    config, models = project
    db.execute("""
        SELECT ruststream.create_queue('jobs', 'lease', partition_key => true,
            groups => true, unique_key => true);
        ALTER TABLE jobs ADD old int;
        CREATE INDEX own ON jobs (payload);
        SELECT ruststream.subscribe('jobs', 'jobs', NULL)
        """)
    id = Column("id", BigInteger, primary_key=True)
    Table("jobs", models, id, Column("new", Integer))
    if edition == "extension":
        db.execute(
            "CREATE VIEW counted AS SELECT n, count(*) FROM done GROUP BY n;"
            "SELECT ruststream.derive('counts', 'counted')"
        )
        Table("counts", models, Column("n", Integer))
    assert migrate(config) == [
        ("add_column", "jobs"),
        ("drop_column", "jobs"),
        ("drop_index", "own"),
    ]
