"""Use each part of a new shop once, and check what happens."""

import os
import time

import httpx
import psycopg

PATIENCE = 120  # seconds
# A server may close an idle connection just when we use it again, so keep none.
client = httpx.Client(
    headers={"Connection": "close"}, timeout=PATIENCE, trust_env=False
)
database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


def request(method, path, **params):
    response = client.request(method, os.environ["SHOP_URL"] + path, params=params)
    return response.raise_for_status().json()


def received(kind):
    return client.get(os.environ["PARTNERS_URL"]).json()[kind]


def expect(rows, query, *params):
    """Wait until the query returns these rows."""
    deadline = time.monotonic() + PATIENCE
    while (found := database.execute(query, params).fetchall()) != rows:
        assert time.monotonic() < deadline, f"{query}: {found} instead of {rows}"
        time.sleep(0.1)


def expect_task(id, cause):
    query = "SELECT cause FROM ruststream.why('ruststream_tasks.task', %s)"
    expect([(cause,)], query, id)


def orders():
    ids = [
        request("POST", "/orders", customer="Ada", cents=500)["id"] for _ in range(10)
    ]
    expect([(id, 600) for id in ids], "TABLE invoice ORDER BY order_id")
    print("Invoices: each of 10 orders has one.")

    query = "SELECT outcome FROM ruststream_tasks.task WHERE group_name = 'webhooks'"
    expect([("completed",)] * 10, query)
    shipped = sorted(shipment["order_id"] for shipment in received("shipments"))
    assert shipped == ids, shipped
    print("Webhooks: each failed twice, and the warehouse ships each order once.")


def mail():
    count = request("POST", "/newsletters", subject="New teapots")["mails"]
    id = request("POST", "/password-resets", address="ada@example.com")["id"]
    expect_task(id, "completed")
    earlier = [mail["to"] for mail in received("mails")].index("ada@example.com")
    assert earlier < count / 2, earlier
    print(f"Mail:     a password reset overtook {count - earlier} newsletters.")


def export():
    id = request("POST", "/exports")["id"]
    expect_task(id, "leased")
    answer = request("DELETE", f"/exports/{id}")
    assert answer == {"cancelled": True}, answer
    expect_task(id, "cancelled")
    print("Export:   cancelled while it was running.")


def report():
    database.execute("SELECT ruststream.run_now('nightly-report')")
    expect([(10, 5000)], "SELECT orders, cents FROM report ORDER BY until DESC LIMIT 1")
    print("Report:   an extra run counted 10 orders.  The next is at 03:00 UTC.")


def console():
    metrics = client.get(os.environ["CONSOLE_URL"] + "/metrics").raise_for_status().text
    for name in "invoicing", "webhooks", "mail", "nightly-report":
        assert f'subscription="{name}"' in metrics, metrics
    print("Console:  open it to watch the remaining newsletters.")


orders()
mail()
export()
report()
console()
