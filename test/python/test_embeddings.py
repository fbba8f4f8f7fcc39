"""The recipe examples/embeddings.sql and its worker, with a stand-in for the model."""

import runpy
import sys
from array import array
from pathlib import Path
from unittest.mock import Mock

import pytest

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_a_changed_text_never_keeps_the_old_vector(db, work, monkeypatch):
    # Leave out the part that waits for the SQL handler.  docs.pl runs it.
    recipe = (EXAMPLES / "embeddings.sql").read_text()
    start, end = recipe.index("-- Wait for the texts"), recipe.index("-- Leave the")
    db.execute(recipe[:start] + recipe[end:])
    old, new = "Queues: A queue is a table", "Queues: New"
    first = "FROM document_vector WHERE document_id = 1"
    seen = []

    def embed(texts):
        if old in texts:
            db.execute("UPDATE document SET body = 'New' WHERE document_id = 1")
            db.until(f"(SELECT content = '{new}' {first})")
        if new in texts:
            # The worker has one thread, so it has tried to store the old vector.
            seen.extend(db.column(f"SELECT embedding {first}"))
        return (array("f", [len(text)]) for text in texts)

    library = Mock()
    library.TextEmbedding.return_value.embed = embed
    for name in "fastembed", "fastembed.common.model_description":
        monkeypatch.setitem(sys.modules, name, library)
    runpy.run_path(str(EXAMPLES / "embeddings.py"))
    work()
    db.until(lambda: seen)
    db.until("(SELECT count(processed_at) = 2 FROM document_vector)")
    assert seen == [None]
    vectors = db.column("SELECT embedding FROM document_vector ORDER BY document_id")
    assert vectors == [[len(new)], [43]]
