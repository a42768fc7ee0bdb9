"""The shortcuts for buffered records agree with the full validation."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.client.producer.attempt import _OVERHEAD, AttemptOutput, SendBuffer, _plain_headers_size
from flyq.client.producer.columns import encode_headers
from flyq.client.settings import ProducerSettings
from flyq.host import accelerator
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_HEADERS_PER_RECORD


@pytest.mark.parametrize("count", [1, 2, MAX_HEADERS_PER_RECORD])
def test_plain_headers_have_their_encoded_size(count: int) -> None:
    headers = tuple((f"name-{number}", b"v" * (number % 30)) for number in range(count))
    assert _plain_headers_size(headers) == encode_headers(headers)[1]


@pytest.mark.parametrize(
    "header", [["a", b"v"], ("a", bytearray(b"v")), ("a", None), (b"a", b"v"), ("é", b"v"), ("a",), "ab"], ids=ascii
)
def test_other_headers_are_left_to_the_full_validation(header: Any) -> None:
    assert _plain_headers_size((("a", b"v"), header)) == -1


def test_too_many_headers_are_left_to_the_full_validation() -> None:
    assert _plain_headers_size((("a", b"v"),) * (MAX_HEADERS_PER_RECORD + 1)) == -1


PLAIN = ("t", b"value", b"key", (("h", b"v"),), None, None)
FIELDS = [
    ["unknown", 5, []],
    [None, "text", bytearray(1), *map(bytes, range(19_800, 20_001))],
    [None, b"", "text"],
    [None, (), [], [("h", b"v")], [["h", b"v"]], [("é", b"")], [("h", None)], [("h",)], {"h": "v"}, 5]
    + [[("", b"")] * count for count in (MAX_HEADERS_PER_RECORD, MAX_HEADERS_PER_RECORD + 1)],
    [0, 2, 3, -1, -2, True, 2**70, "0"],
    [0, 2**62, 2**62 + 1, -1, -2, True, 1.0, datetime(2020, 1, 1, tzinfo=UTC)],
]


def buffer_with_cached_topic() -> SendBuffer:
    view = SimpleNamespace(partitions=range(3), max_message_bytes=20_000)
    buffer = SendBuffer(SimpleNamespace(cache=SimpleNamespace(topics={"t": view})), ProducerSettings(), None)
    buffer.add(AttemptOutput(buffer), PLAIN)
    return buffer


@pytest.mark.parametrize("field", range(len(PLAIN)))
def test_the_accelerator_buffers_the_same_records(field: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome(value: Any) -> Any:
        attempt = AttemptOutput(buffer)
        try:
            result = buffer.add(attempt, (*PLAIN[:field], value, *PLAIN[field + 1 :])).result()
        except FlyqError as error:
            result = repr(error)
        return result, attempt.sends, attempt.size, attempt.unchecked, repr(attempt.error)

    buffer = buffer_with_cached_topic()
    outcomes = list(map(outcome, FIELDS[field]))
    monkeypatch.setattr(accelerator, "ENABLED", False)
    assert outcomes == list(map(outcome, FIELDS[field]))


def test_the_accelerator_buffers_a_plain_record_until_the_attempt_ends() -> None:
    compiled = pytest.importorskip("flyq.client.producer._records")
    attempt = AttemptOutput(buffer := buffer_with_cached_topic())
    assert compiled.buffer_send(attempt, buffer._topics, PLAIN, _OVERHEAD) is not None
    assert attempt.sends == [PLAIN] and AttemptOutput(buffer).sends == []
    attempt.sends = None
    assert compiled.buffer_send(attempt, buffer._topics, PLAIN, _OVERHEAD) is None
