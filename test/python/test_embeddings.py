"""The recipe examples/embeddings.sql and its worker, with a stand-in for the model."""

import runpy
import sys
from array import array
from pathlib import Path
from unittest.mock import Mock

import pytest

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("edition", ["extension"], indirect=True),
]

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture
def load(db, monkeypatch):
    """Provide a function that loads the worker, with an observer of the model's calls."""
    # Leave out the part that waits for the SQL handler.  docs.pl runs it.
    recipe = (EXAMPLES / "embeddings.sql").read_text()
    start, end = recipe.index("-- Wait for the texts"), recipe.index("-- Leave the")
    db.execute(recipe[:start] + recipe[end:])

    def load(observe):
        def embed(texts):
            observe(texts)
            return (array("f", [len(text)]) for text in texts)

        library = Mock()
        library.TextEmbedding.return_value.embed = embed
        for name in "fastembed", "fastembed.common.model_description":
            monkeypatch.setitem(sys.modules, name, library)
        return runpy.run_path(str(EXAMPLES / "embeddings.py"))

    return load


def test_a_changed_text_never_keeps_the_old_vector(db, work, load):
    old, new = "Queues: A queue is a table", "Queues: New"
    first = "FROM document_vector WHERE document_id = 1"
    seen = []

    def observe(texts):
        if old in texts:
            db.execute("UPDATE document SET body = 'New' WHERE document_id = 1")
            db.until(f"(SELECT content = '{new}' {first})")
        if new in texts:
            # The worker runs one task at a time, so it has tried to store the old vector.
            seen.extend(db.column(f"SELECT embedding {first}"))

    load(observe)
    work(concurrency=1)
    db.until(lambda: seen)
    db.until("(SELECT count(processed_at) = 2 FROM document_vector)")
    assert seen == [None]
    vectors = db.column("SELECT embedding FROM document_vector ORDER BY document_id")
    assert vectors == [[len(new)], [43]]


@pytest.mark.parametrize("bad", [None, "20"])
def test_tasks_share_a_batch_and_only_a_bad_text_fails(db, work, load, bad):
    sizes = []

    def observe(texts):
        if not sizes:
            db.until(lambda: len(texts) + len(example["waiting"]) == 30)
        sizes.append(len(texts))
        assert bad not in texts

    db.execute("INSERT INTO document SELECT n, n FROM generate_series(3, 30) AS n")
    db.until("(SELECT count(*) = 30 FROM document_vector)")
    example = load(observe)
    work(concurrency=30, pool_size=2)
    left = "SELECT content FROM document_vector WHERE embedding IS NULL"
    db.until(lambda: db.column(left) == ([bad] if bad else []))
    assert sizes[:2] == [1, 29]
    if bad:
        db.until(db.failures)
        assert all("'20' not in ['20']" in message for message in db.failures())
    else:
        assert len(sizes) == 2
