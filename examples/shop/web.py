"""The shop's requests.  The worker runs in the same process, on the same engine."""

import os
from contextlib import asynccontextmanager

import pg_ruststream
from fastapi import FastAPI, HTTPException
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

import tasks

engine = create_async_engine(os.environ["ENGINE_URL"])


@asynccontextmanager
async def lifespan(app):
    async with tasks.partners:
        async with pg_ruststream.Worker(engine, concurrency=50, pool_size=4):
            yield


app = FastAPI(title="Shop", lifespan=lifespan)


@app.post("/orders")
async def place_order(customer: str, cents: int):
    """Commit an order together with its webhook.  The invoice follows by itself."""
    insert = "INSERT INTO orders (customer, cents) VALUES (:name, :cents) RETURNING id"
    async with engine.begin() as connection:
        id = await connection.scalar(text(insert), {"name": customer, "cents": cents})
        await tasks.tell_warehouse.enqueue_async(connection, id)
    return {"id": id}


@app.post("/newsletters")
async def send_newsletter(subject: str):
    """Enqueue a mail to each subscriber.  The queue sends two per second."""
    async with engine.begin() as connection:
        addresses = await connection.scalars(text("SELECT address FROM subscriber"))
        mails = [{"to": address, "subject": subject} for address in addresses]
        await tasks.send_mail.enqueue_many_async(connection, mails)
    return {"mails": len(mails)}


@app.post("/password-resets")
async def reset_password(address: str):
    """Send a mail that overtakes the newsletters."""
    urgent_mail = tasks.send_mail.using(priority=-1)
    async with engine.begin() as connection:
        id = await urgent_mail.enqueue_async(connection, address, "Reset your password")
    return {"id": id}


@app.post("/exports")
async def start_export():
    """Start an export, which takes ten minutes."""
    async with engine.begin() as connection:
        id = await tasks.export_orders.enqueue_async(connection)
        await connection.execute(text("INSERT INTO export VALUES (:id)"), {"id": id})
    return {"id": id}


@app.delete("/exports/{id}")
async def cancel_export(id: int):
    """Cancel an export that waits or runs."""
    find = text("SELECT EXISTS (SELECT FROM export WHERE task_id = :id)")
    async with engine.begin() as connection:
        # All tasks share their ids.  Without this check, a caller could cancel a mail.
        if not await connection.scalar(find, {"id": id}):
            raise HTTPException(404, "no such export")
        cancelled = await pg_ruststream.cancel_async(connection, id, "no longer wanted")
    return {"cancelled": cancelled}
