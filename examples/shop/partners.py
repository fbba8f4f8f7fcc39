"""Stand-ins for two other companies: a bad warehouse, and a mail service."""

import asyncio
from collections import Counter

from fastapi import FastAPI, Header, HTTPException

app = FastAPI(title="Partners")

# All three are indexed by the Idempotency-Key, so a repeated call adds no entry.
calls = Counter()
shipments = {}
mails = {}


@app.post("/shipments")
async def ship(shipment: dict, idempotency_key: str = Header()):
    """Answer slowly, and fail twice: once before the work, and once after it."""
    await asyncio.sleep(1)
    calls[idempotency_key] += 1
    if calls[idempotency_key] == 1:
        raise HTTPException(503, "too busy")
    shipments[idempotency_key] = shipment
    if calls[idempotency_key] == 2:
        raise HTTPException(502, "the answer was lost")


@app.post("/mails")
async def send(mail: dict, idempotency_key: str = Header()):
    mails[idempotency_key] = mail


@app.get("/")
async def received():
    return {"shipments": list(shipments.values()), "mails": list(mails.values())}
