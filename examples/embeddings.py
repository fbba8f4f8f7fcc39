"""The worker for embeddings.sql, with the model all-MiniLM-L6-v2.

pip install ./src/python "psycopg[binary]" fastembed
cd examples && python -m pg_ruststream work embeddings --database URL
"""

from fastembed import TextEmbedding
from fastembed.common.model_description import ModelSource, PoolingType

import pg_ruststream

NAME = "Xenova/all-MiniLM-L6-v2"  # an ONNX model on Hugging Face
TextEmbedding.add_custom_model(NAME, PoolingType.MEAN, True, ModelSource(NAME), dim=384)
model = TextEmbedding(NAME)


def embed(rows):
    """Return a vector for each row.  No row is locked, so writers do not wait."""
    return [vector.tolist() for vector in model.embed([row["content"] for row in rows])]


@pg_ruststream.handler("embed", prepare=embed, batch=32)
def store(connection, row, vector):
    """Store a vector.  The worker rolls this back if the row has a newer text."""
    connection.execute(
        "UPDATE document_vector SET embedding = %s WHERE document_id = %s",
        [vector, row["document_id"]],
    )
