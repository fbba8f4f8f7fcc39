"""The commands status, why, redrive and cancel of python -m pg_ruststream."""

import re

import psycopg
import pytest

import pg_ruststream
from pg_ruststream.__main__ import main


def test_an_outage(db, url, work, monkeypatch, capsys):
    def run(*arguments):
        monkeypatch.setattr("sys.argv", ["pg_ruststream", *arguments])
        main()
        return capsys.readouterr().out

    @pg_ruststream.task(max_attempts=1)
    def send():
        raise OSError("no route\x1b[2J")

    monkeypatch.setenv("DATABASE_URL", url)
    work()
    for _ in range(4):
        send.enqueue(db.connection)
    db.until(lambda: len(db.dead()) == 4)
    db.until("last_error IS NOT NULL FROM ruststream.status")
    assert run("status").count("no route") == 1
    db.execute("SELECT ruststream.pause('default')")

    status = run("status")
    assert re.search(r"(?m)^default +paused +0 +0 +\d +4 ", status)
    assert "last error: OSError: no route [2J" in status
    assert re.search(r"dead .*no route.*\nRemedy: .*redrive", run("why", "1"))
    assert run("cancel", "1", "--reason", "it's spam") == "true\n"
    assert run("cancel", "1") == "false\n"
    assert "it's spam" in run("why", "1")
    db.execute("""UPDATE ruststream_tasks.task
        SET payload = payload || '{"token": "d9d63e"}' WHERE id = 2""")
    for command in "why", "redrive", "cancel":
        with pytest.raises(SystemExit, match="no result has the id 3-d9d63e"):
            run(command, "3-d9d63e")
    assert run("redrive", "2-d9d63e") == "1\n"
    assert run("redrive", "--queue", "other") == "0\n"
    assert run("redrive") == "2\n"
    assert re.match(r"The oldest due task is [234]\. .*paused", run("why"))
    db.execute("SELECT ruststream.unsubscribe('default')")
    assert "task has no subscription; unfinished tasks: 3\n" in run("status")
    db.execute(
        "INSERT INTO ruststream_tasks.task (group_name, payload)"
        " SELECT 'default', '{}' FROM generate_series(1, 10000)"
    )
    assert "unfinished tasks: at least 10000\n" in run("status")
    db.execute("ALTER TABLE ruststream_tasks.task RENAME attempt TO tries")
    assert "no subscription, and its tasks cannot be counted" in run("status")
    with pytest.raises(SystemExit, match="why failed: .*done"):
        run("why", "1", "--table", "done")
    with pytest.raises(SystemExit, match="check --database, or apply"):
        run("status", "--database", "dbname=postgres")


@pytest.mark.parametrize("edition", ["plain"], indirect=True)  # app owns its views
def test_status_prints_a_new_column(db, url, monkeypatch, capsys):
    pg_ruststream.queue()
    pg_ruststream.apply(db.connection)
    monkeypatch.setattr("sys.argv", ["pg_ruststream", "status", "--database", url])
    db.execute("""
        ALTER VIEW ruststream.status RENAME TO earlier;
        CREATE VIEW ruststream.status AS SELECT 7 AS added, * FROM ruststream.earlier
        """)
    try:
        main()
    finally:
        db.execute("""
            DROP VIEW ruststream.status;
            ALTER VIEW ruststream.earlier RENAME TO status
            """)
    table = r"added +subscription +state .* oldest\n7 +default +ok "
    assert re.match(table, capsys.readouterr().out)


def test_status_under_row_security(db, url, monkeypatch, capsys):
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    db.execute(
        "ALTER TABLE ruststream_tasks.task"
        " ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    )
    monkeypatch.setattr("sys.argv", ["pg_ruststream", "status", "--database", url])
    main()
    assert re.search(
        r"default +unknown +- .*\n.*USING \(true\)", capsys.readouterr().out
    )


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "WIN1252"])
def test_a_byte_that_utf8_lacks(encoding, monkeypatch, capsys):
    name = f"operating_{encoding.lower()}"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute(
            f"CREATE DATABASE {name} OWNER app"
            f" TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C'"
        )
    url = f"dbname={name} user=app"
    pg_ruststream.apply(url + " client_encoding=utf8")
    with psycopg.connect(url, client_encoding="utf8", autocommit=True) as connection:
        connection.execute(
            "SELECT ruststream.create_queue('q');"
            "CREATE FUNCTION fail(jsonb) RETURNS void LANGUAGE plpgsql"
            r" AS $$BEGIN RAISE 'no %', E'Ren\x81'; END$$;"
            "SELECT ruststream.subscribe('q', 'q', 'fail', max_attempts => 1);"
            "SELECT ruststream.publish('q', '1')"
        )
        connection.execute("CALL ruststream.drain('q')")
    for command in ["status"], ["why", "1", "--table", "q"]:
        monkeypatch.setattr("sys.argv", ["pg_ruststream", *command, "--database", url])
        main()
    assert capsys.readouterr().out.count(r"no Ren\x81") == 2
