"""delivery().idempotency_key, compared with the keys of the other workers."""

import os
import re
import subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

from conftest import PATIENCE

import pg_ruststream

# Each row has an id, its published_at, and the expected key without the queue's hash.
ROWS = [
    ("1", "2020-10-25 01:30:00.001999Z", "1@1603589400001"),
    ("2", "2020-10-25 00:30:00.5Z", "2@1603585800500"),
    ("a@b/%\n -._~", "2020-10-25 00:30:00Z", "a%40b%2F%25%0A%20-._~@1603585800000"),
    ("null", None, "null"),
    ("epoch", "epoch", "epoch"),
    ("early", "1969-12-31 23:59:58.5Z", "early"),
    ("ancient", "0044-03-15 BC", "ancient"),
    ("endless", "infinity", "endless"),
]

OUTBOX = """
    CREATE TABLE {table} (id text PRIMARY KEY, created_at timestamptz, attempt int,
        due timestamptz NOT NULL DEFAULT now(), lease timestamptz);
    CREATE INDEX ON {table} (due, id);
    SELECT ruststream.attach_queue('{table}', 'id', delete_finished => true,
        published_at_column => 'created_at', attempt_column => 'attempt',
        retry_after_column => 'due', locked_until_column => 'lease');
    SELECT ruststream.subscribe('{subscription}', '{table}', NULL)"""


def keys_of_command_line(url):
    """Run the due tasks of "outbox" as requests, and return their keys."""
    keys = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            keys.append(self.headers["Idempotency-Key"])
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        command = [os.environ["RUSTSTREAM"], "work", url, "outbox", "--drain"]
        command += ["--url", f"http://127.0.0.1:{server.server_port}/"]
        command += ["--concurrency", "1"]
        variables = {
            **os.environ,
            "RUSTSTREAM_HTTP_SECRET": "whsec_c2VjcmV0",
            "no_proxy": "*",
        }
        subprocess.run(command, env=variables, check=True, timeout=PATIENCE)
        server.shutdown()
    return keys


def keys_of_exchange(db, subscription):
    """Claim tasks as Node.js and Go do, and return their keys."""
    query = "SELECT ruststream.exchange(%s, free => 100)"
    [result] = db.connection.execute(query, [subscription]).fetchone()
    return [task["idempotency_key"] for task in result["tasks"]]


def test_all_workers_have_the_same_keys_and_another_queue_has_others(db):
    keys = []

    @pg_ruststream.handler("outbox")
    def send(row):
        keys.append(pg_ruststream.delivery().idempotency_key)

    def fill(table):
        for id, time, _ in ROWS:
            insert = f"INSERT INTO {table} (id, created_at) VALUES (%s, %s)"
            db.connection.execute(insert, [id, time])

    db.execute('CREATE SCHEMA "Shop"')
    db.execute(OUTBOX.format(table='"Shop".outbox', subscription="outbox"))
    db.execute(OUTBOX.format(table="public.outbox", subscription="twin"))
    # The command line has other settings, so it spells the table and the times differently.
    db.execute("""SET timezone = 'Asia/Kathmandu'; SET search_path = "Shop", public""")
    fill("outbox")
    pg_ruststream.run_pending(db.connection)
    hash = keys[0].rpartition("@")[2]
    assert re.fullmatch("[0-9a-f]{8}", hash)
    expected = sorted(f"{key}@{hash}" for _, _, key in ROWS)
    assert sorted(keys) == expected

    fill("outbox")
    info = db.connection.info
    url = f"postgres:///{info.dbname}?user={info.user}"
    assert sorted(keys_of_command_line(url)) == expected

    fill("outbox")
    fill("public.outbox")
    db.execute("SET quote_all_identifiers = on")
    assert sorted(keys_of_exchange(db, "outbox")) == expected
    assert len({*keys_of_exchange(db, "twin"), *expected}) == 2 * len(ROWS)


def test_a_task_keeps_its_key_and_a_repeated_id_gets_a_new_one(db):
    keys = []

    @pg_ruststream.task(max_attempts=2)
    def call():
        keys.append(pg_ruststream.delivery().idempotency_key)
        raise pg_ruststream.Retry()

    pg_ruststream.apply(db.connection)
    id = call.enqueue(db.connection)
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    db.execute("SET timezone = 'America/St_Johns'")
    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    [time] = db.tasks("floor(extract(epoch FROM published_at) * 1000)")
    assert keys[0].startswith(f"{id}@{time}@") and keys == [keys[0]] * 4

    db.execute("TRUNCATE ruststream_tasks.task RESTART IDENTITY")
    assert call.enqueue(db.connection) == id
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert keys[-1].startswith(f"{id}@") and keys[-1] != keys[0]
