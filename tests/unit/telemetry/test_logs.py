"""Each event is logged as one line, even if it contains untrusted text."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest

from flyq.telemetry.logs import MAX_LINE, escape, setup_logging


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    root = logging.getLogger("flyq")
    before = (list(root.handlers), root.level, root.propagate)
    yield
    root.handlers[:], root.level, root.propagate = before[0], before[1], before[2]


def logged(form: str, level: str = "info") -> tuple[logging.Logger, io.StringIO]:
    stream = io.StringIO()
    setup_logging(level, form, stream)
    return logging.getLogger("flyq.test"), stream


def test_text_has_one_line_per_event_with_fields() -> None:
    logger, stream = logged("text")
    logger.warning("closed", extra={"fields": {"peer": "1.2.3.4:5", "bytes": 7}})
    line = stream.getvalue()
    assert line.endswith("WARNING flyq.test closed peer='1.2.3.4:5' bytes=7\n")
    assert line.count("\n") == 1


@pytest.mark.parametrize("form", ["text", "json"])
def test_untrusted_input_cannot_inject_lines(form: str) -> None:
    logger, stream = logged(form)
    logger.info("name %s", "a\n2026 INFO forged \x1b[31m\u2028\x85\u061c\u200f\u202e\u2066")
    text = stream.getvalue()
    assert text.count("\n") == 1 and text.isascii()
    assert "\x1b" not in text


def test_json_is_an_object_with_exception_and_fields() -> None:
    logger, stream = logged("json")
    try:
        raise ValueError("x")
    except ValueError:
        logger.exception("failed")
    logger.info("done", extra={"fields": {"topic": "t"}})
    first, second = map(json.loads, stream.getvalue().splitlines())
    assert first["level"] == "error" and "ValueError: x" in first["exception"]
    assert (second["message"], second["topic"]) == ("done", "t")


def test_levels_and_lengths() -> None:
    logger, stream = logged("text", "warning")
    logger.info("no")
    assert stream.getvalue() == ""
    assert len(escape("x" * 100_000)) < MAX_LINE + 100
    for wrong in (("loud", "text"), ("info", "xml")):
        with pytest.raises(ValueError, match="unknown log"):
            setup_logging(*wrong)


@pytest.mark.parametrize("form", ["text", "json"])
def test_secrets_are_masked_in_every_part_of_an_event(form: str) -> None:
    logger, stream = logged(form)
    url = "https://ann:sesame@example.test"
    fields = {"text": url, "list": [url], "object": ValueError(url)}
    logger.error("at %s", url, extra={"fields": fields}, exc_info=ValueError(url))
    assert "sesame" not in stream.getvalue()
    assert stream.getvalue().count("https://ann:***@example.test") == 5
