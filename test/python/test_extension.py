"""An application that needs the extension."""

import re
import subprocess
import sys

import psycopg
import pytest

import pg_ruststream


@pytest.fixture
def empty():
    """Provide the URL of a database without any edition.  A shell must quote its name."""
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute("CREATE ROLE needy LOGIN")
        admin.execute('CREATE DATABASE "my $shop" OWNER needy')
        yield "dbname='my $shop'"
        admin.execute('DROP DATABASE "my $shop" (FORCE)')
        admin.execute("DROP ROLE needy")


def has_extension(url, name="ruststream"):
    with psycopg.connect(url) as connection:
        query = "SELECT FROM pg_extension WHERE extname = %s"
        return connection.execute(query, [name]).rowcount == 1


def test_a_superuser_creates_it(empty):
    pg_ruststream.apply(empty, extension=True)
    assert has_extension(empty)
    assert not has_extension(empty, "ruststream_derive")


def test_another_role_gets_the_command(empty):
    url = f"{empty} user=needy"
    apply = ["-m", "pg_ruststream", "apply", "json", "--extension", "--database", url]
    result = subprocess.run([sys.executable, *apply], stderr=subprocess.PIPE, text=True)
    assert result.returncode == 1
    reason, command = result.stderr.splitlines()
    assert 'role "needy" may not create it' in reason
    subprocess.run(command, shell=True, check=True)
    pg_ruststream.apply(url, extension=True)
    assert has_extension(empty)


def test_a_damaged_plain_edition_is_repaired(db, empty):
    url = f"{empty} user=needy"

    @pg_ruststream.task
    def note(connection, n):
        connection.execute("INSERT INTO done VALUES (%s)", [n])

    pg_ruststream.apply(url)
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE done (n int)")
        note.enqueue(connection, 7)
        connection.execute("DROP VIEW ruststream.status")
        pg_ruststream.apply(url)
        ready = connection.execute("SELECT ready FROM ruststream.status")
        assert ready.fetchall() == [(1,)]

        for lost in "TABLE ruststream.schedule", "SCHEMA ruststream_internal":
            connection.execute(f"DROP {lost} CASCADE")
            with pytest.raises(psycopg.Error, match="DROP SCHEMA") as refusal:
                pg_ruststream.apply(url)
            [remedy] = re.findall("DROP SCHEMA .* CASCADE", str(refusal.value))
            connection.execute(remedy)
            pg_ruststream.apply(url)
        pg_ruststream.Worker(url).run(drain=True)
        assert connection.execute("TABLE done").fetchall() == [(7,)]


@pytest.mark.long
def test_the_second_extension_is_named(empty):
    url = f"{empty} user=needy"
    with psycopg.connect(empty) as admin:
        admin.execute("CREATE EXTENSION ruststream")
    pg_ruststream.apply(url)
    apply = ["-m", "pg_ruststream", "apply", "json", "--derive", "--database", url]
    result = subprocess.run([sys.executable, *apply], stderr=subprocess.PIPE, text=True)
    reason, command = result.stderr.splitlines()
    assert "needs the extension ruststream_derive" in reason
    subprocess.run(command, shell=True, check=True)
    pg_ruststream.apply(url, extension="ruststream_derive")
    assert has_extension(empty, "ruststream_derive")


@pytest.mark.long
def test_alembic_needs_only_the_queues(empty):
    from sqlalchemy import MetaData, NullPool, Table, create_engine

    from pg_ruststream.alembic import filters

    pg_ruststream.apply(empty, extension=True)
    engine = create_engine(
        "postgresql+psycopg://",
        creator=lambda: psycopg.connect(empty),
        poolclass=NullPool,
    )
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT ruststream.create_queue('jobs')")
        include = filters(connection)["include_object"]
        assert not include(Table("jobs", MetaData()), "jobs", "table", True, None)


def test_a_member_of_the_owner_does_not_take_the_queues(db, url, edition):
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    member = f"{url} user=deployer"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute("DROP ROLE IF EXISTS deployer")
        admin.execute("CREATE ROLE deployer LOGIN IN ROLE app")
    if edition == "extension":
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="SET ROLE app"):
            pg_ruststream.apply(member)
        member += " options=--role=app"
    pg_ruststream.apply(member)
    assert db.column("SELECT owner FROM ruststream.subscriptions") == ["app"]


@pytest.mark.long
def test_pg_tle_has_the_plain_edition(db, empty):
    pg_ruststream.queue()
    pg_ruststream.apply(f"{empty} user=needy")
    with psycopg.connect(empty) as admin:
        # With pg_tle, the plain SQL edition is an extension.
        admin.execute("UPDATE pg_extension SET extname = 'ruststream'")
        pg_ruststream.apply(admin)
        owners = admin.execute("SELECT owner FROM ruststream.subscriptions")
        assert owners.fetchall() == [("needy",)]


@pytest.mark.long
def test_a_superuser_does_not_move_the_plain_edition_unasked(empty):
    pg_ruststream.apply(f"{empty} user=needy")
    with pytest.raises(pg_ruststream.MissingExtension, match="Move to the extension"):
        pg_ruststream.apply(empty, extension=True)
