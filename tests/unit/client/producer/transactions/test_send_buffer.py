"""What an exactly-once handler's send buffers, refuses at once, or leaves for a check against newer metadata."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.checked_record import PER_RECORD
from flyq.client.producer.transactions.attempt import AttemptOutput
from flyq.client.producer.transactions.send_buffer import SendBuffer
from flyq.client.settings import ProducerSettings
from flyq.model.errors import InvalidName, InvalidRecord, UsageError

PLAIN = {"topic": "t", "value": b"value", "key": None, "headers": None, "partition": None, "timestamp": None}
LARGEST = 20_000 - EMPTY_SIZE - PER_RECORD


@pytest.fixture
def attempt() -> AttemptOutput:
    view = SimpleNamespace(partitions=range(3), max_message_bytes=20_000)
    cluster = SimpleNamespace(cache=SimpleNamespace(topics={"t": view}))
    return AttemptOutput(SendBuffer(cluster, ProducerSettings(), None))


def add(attempt: AttemptOutput, **changes: Any) -> Any:
    return attempt.buffer.add(attempt, tuple((PLAIN | changes).values()))


def test_a_record_is_buffered_as_it_was_at_the_call(attempt: AttemptOutput) -> None:
    headers = [["h", b"v"], ("é", "text"), ("none", None)]
    assert add(attempt, key=b"k", headers=headers, partition=2, timestamp=datetime(2020, 1, 1, tzinfo=UTC)).done
    add(attempt)
    headers[0][1] = b"changed"
    assert [record.fields() for record in attempt.sends] == [
        ("t", b"value", b"k", (("h", b"v"), ("é", b"text"), ("none", None)), 2, 1_577_836_800_000),
        ("t", b"value", None, None, None, None),
    ]
    assert attempt.size > sum(record.size for record in attempt.sends)
    assert not attempt.unchecked and attempt.error is None


@pytest.mark.parametrize(
    ("changes", "needs_check"),
    [
        ({"value": bytes(LARGEST)}, False),
        ({"value": bytes(LARGEST + 1)}, True),
        ({"topic": "unknown"}, True),
        ({"topic": 5}, True),
        ({"partition": 0}, False),
        *(({"partition": number}, True) for number in (3, -1, 2**70)),
    ],
    ids=lambda case: repr(case)[:30],
)
def test_what_the_cached_metadata_rejects_is_checked_later(attempt: AttemptOutput, changes, needs_check) -> None:
    add(attempt, **changes)
    assert len(attempt.sends) == 1 and attempt.unchecked == (attempt.sends if needs_check else [])


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"value": "text"}, InvalidRecord),
        ({"headers": [("h",)]}, InvalidRecord),
        ({"timestamp": -1}, InvalidRecord),
        ({"topic": []}, InvalidName),
        *(({"partition": wrong}, UsageError) for wrong in ("0", True, 1.0)),
    ],
    ids=repr,
)
def test_an_invalid_record_fails_the_attempt(attempt: AttemptOutput, changes, error) -> None:
    with pytest.raises(error) as caught:
        add(attempt, **changes)
    assert attempt.error is caught.value and attempt.sends == [] and attempt.size == 0


def test_a_send_after_the_attempt_is_reported(attempt: AttemptOutput) -> None:
    reported = []
    attempt.sends, attempt.on_late_send = None, reported.append
    with pytest.raises(UsageError, match="has returned"):
        add(attempt)
    assert len(reported) == 1 and "'t'" in reported[0].message


def test_a_limit_may_be_a_float() -> None:
    cache = SimpleNamespace(topics={"t": SimpleNamespace(partitions=range(3), max_message_bytes=20_000)})
    attempt = AttemptOutput(SendBuffer(SimpleNamespace(cache=cache), ProducerSettings(buffer_memory=1e4), None))
    add(attempt)
    add(attempt, value=bytes(10_000))
    assert attempt.unchecked == attempt.sends[1:]
