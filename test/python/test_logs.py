"""The limits for the texts in the log."""

import logging

from pg_ruststream.logs import log, printable


def test_a_huge_error_is_clipped(caplog):
    error = ValueError("start" + "x" * 1_000_000 + "end")
    with caplog.at_level(logging.ERROR, "ruststream"):
        log.error("failed: %r", error, exc_info=error)
    assert len(caplog.text) < 20_000
    assert caplog.text.count("start") == caplog.text.count("xend") == 2
    assert caplog.records[0].exc_info[1] is error


def test_a_huge_name_is_clipped():
    assert printable("n" * 1_000_000) == "n" * 200 + "..."
