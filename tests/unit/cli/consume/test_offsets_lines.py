"""Printing of `__consumer_offsets` records."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any, cast

import pytest

from flyq.cli.common.record_format import formatter
from flyq.cli.consume.offsets_lines import RecordPrinter
from flyq.client.records import ConsumerRecord
from flyq.metadata.image.group_image import OffsetEntry
from tests.support.metadata.offset_records import encode_key, encode_value

ENTRY = OffsetEntry(42, 3, b"\xff", 1_000, b"\x01\x02", 9, 77, 5)


def record(key: bytes | None, value: bytes | None, topic: str = "__consumer_offsets") -> ConsumerRecord:
    return ConsumerRecord(topic, 2, 5, 1_000, key, value, (), 1)


def lines(form: str) -> RecordPrinter:
    return RecordPrinter(form, formatter(form))


class FakeClient:
    """Knows one topic, and counts the requests."""

    def __init__(self) -> None:
        self.request_count = 0
        self.admin = self

    async def list_topics(self) -> list[Any]:
        self.request_count += 1
        return [SimpleNamespace(topic_id=4, name="orders")]


async def test_a_commit_and_its_tombstone() -> None:
    found, client = lines("value"), FakeClient()
    records = [record(encode_key(b"g\x00", 4, 1), encode_value(ENTRY)), record(encode_key(b"g", 8, 1), None)]
    for _ in range(3):
        await found.prepare(cast(Any, client), records)
    assert client.request_count == 1  # a deleted topic is not requested again
    shown = json.loads(found.format_record(records[0]))
    assert shown == {
        "group": "g\\x00", "topic": "orders", "topic_id": 4, "partition": 1, "offset": 42, "leader_epoch": 3,
        "metadata": "\\xff", "time_ms": 1000, "member": "0102", "seq": 9,
    }  # fmt: skip
    gone = json.loads(found.format_record(records[1]))
    assert gone == {"group": "g", "topic": None, "topic_id": 8, "partition": 1, "offset": None}


def test_json_has_the_decoded_commit_and_the_raw_bytes() -> None:
    shown = json.loads(lines("json").format_record(record(encode_key(b"g", 4, 1), encode_value(ENTRY))))
    assert shown["committed"]["offset"] == 42
    assert set(shown) == {"topic", "partition", "offset", "timestamp", "key", "value", "headers", "committed"}


def test_formats_with_tokens_have_the_bytes() -> None:
    key = encode_key(b"g", 4, 1)
    assert lines("%k").format_record(record(key, None)) == key


@pytest.mark.parametrize("form", ["value", "json"])
def test_records_of_a_newer_format_and_of_other_topics_stay_as_they_are(form: str) -> None:
    newer = lines(form).format_record(record(b"\xff\xff", b"new"))
    assert (newer == b"new\n") if form == "value" else (json.loads(newer)["committed"] is None)
    other = record(encode_key(b"g", 4, 1), b"v", "orders")
    assert lines(form).format_record(other) == formatter(form)(other)
