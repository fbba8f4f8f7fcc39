"""The worker for embeddings.sql, with the model all-MiniLM-L6-v2.

pip install ./src/python "psycopg[binary]" fastembed
cd examples && python -m pg_ruststream work embeddings --concurrency 64 --database URL

Each row is a task.  The tasks that wait for the model at the same time form a batch.
"""

import asyncio
from contextlib import suppress

from fastembed import TextEmbedding
from fastembed.common.model_description import ModelSource, PoolingType

import pg_ruststream

NAME = "Xenova/all-MiniLM-L6-v2"  # an ONNX model on Hugging Face
TextEmbedding.add_custom_model(NAME, PoolingType.MEAN, True, ModelSource(NAME), dim=384)
model = TextEmbedding(NAME)

turn = asyncio.Lock()
waiting = []  # the rows that are in no batch yet


def embed(rows):
    """Give each row its vector, with one call of the model."""
    for row, vector in zip(rows, model.embed([row["content"] for row in rows])):
        row["vector"] = vector.tolist()


async def vector_of(row):
    """Return a row's vector.  The task that has the turn also embeds the waiting rows."""
    waiting.append(row)
    async with turn:
        if row in waiting:
            batch = waiting.copy()
            waiting.clear()
            with suppress(Exception):
                await asyncio.to_thread(embed, batch)
        # After a failed batch, each task tries alone, so that only a bad text fails.
        if "vector" not in row:
            await asyncio.to_thread(embed, [row])
    return row["vector"]


@pg_ruststream.handler("embed")
async def store(row):
    """Store a vector.  The worker rolls this back if the row has a newer text."""
    vector = await vector_of(row)  # no connection and no lock, so writers do not wait
    connection = await pg_ruststream.begin_async()
    await connection.execute(
        "UPDATE document_vector SET embedding = %s WHERE document_id = %s",
        [vector, row["document_id"]],
    )
