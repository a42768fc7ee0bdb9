"""A `json:` index of records that are framed with a schema."""

from __future__ import annotations

import os
import uuid
from hashlib import blake2b
from pathlib import Path

import pytest

from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.index_fields import index_fields
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.decoding import budget
from flyq.records.formats.compression import codec_number
from flyq.records.header import parse_header
from flyq.registry.conversion import Converter
from flyq.registry.decoder import RecordDecoder
from flyq.registry.process import WorkerProcess
from flyq.registry.records import Version
from flyq.schema.framing import prefix
from flyq.secondary.partition_index import PartitionIndex
from flyq.secondary.search import Query, search
from flyq.secondary.verification import check_field
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log
from tests.support.registry import record

pytestmark = pytest.mark.slow

(FIELD,) = index_fields("json:order")
VERSION = Version("t-value", 1, 1, record("order")["schema"])


def no_pace(_: int) -> None:
    """Full speed."""


def avro(order: int) -> bytes:
    return prefix(1) + bytes([2 * order])


class Indexed:
    def __init__(self, log: Log) -> None:
        self.log, self.decoder = log, RecordDecoder()

    def register(self) -> None:
        self.decoder.registry.state.apply([(VERSION.key, VERSION, None)])

    def append(self, *values: bytes, headers=None, **options) -> None:
        batch = encode_batch([1] * len(values), None, list(values), headers, **options)
        if not self.log.ready_to_append(len(batch), 1):
            self.log.prepare_append(len(batch), 1)
        self.log.append(batch, [(0, parse_header(batch))], 1, 1)
        self.log.high_watermark = self.log.log_end_offset

    def open(self) -> None:
        self.index = PartitionIndex(OsFileSystem(), self.log, FileCache(), SystemClock(), self.decoder)
        assert self.index.configure([FIELD]) == []

    def build(self) -> None:
        self.open()
        while self.index.step(no_pace):
            pass
        self.index.spill(no_pace)

    def find(self, value: bytes, **options):
        return search(self.index, Query(FIELD, value, **options), no_pace, lambda: False)


@pytest.fixture
def topic(tmp_path):
    identity = PartitionIdentity("c", 1, "t", 0)
    log = Log.create(OsFileSystem(), f"{tmp_path}/t-0", identity, TopicConfig(segment_bytes=2**23), SystemClock())
    log.begin_epoch(1)
    yield (indexed := Indexed(log))
    indexed.decoder.converter.stop()
    log.close(clean=False)


def test_a_lookup_reads_only_the_matching_batch(topic):
    topic.register()
    for order in range(10):
        topic.append(avro(order))
    topic.append(b"\x28", headers=[(("__value_schema_id", b"\1" + uuid.UUID(VERSION.guid()).bytes),)])
    topic.append(prefix(7) + b'{"order": 30}')
    topic.build()
    for value, offset in ((b"4", 4), (b"20", 10), (b"30", 11)):
        found = topic.find(value)
        assert (found.offsets, found.scanned, found.undecoded.records) == ([offset], len(found.batches[0]), 0)


def test_records_are_reported_until_their_schema_arrives(topic):
    topic.append(avro(1), avro(2))
    topic.append(b"not JSON")
    topic.build()
    found = topic.find(b"", prefix=True)
    assert (found.offsets, found.undecoded.records, found.undecoded.offset) == ([], 2, 0)
    assert "schema 1 is not in" in found.undecoded.reason
    topic.register()
    topic.open()
    found = topic.find(b"2")
    assert (found.offsets, found.undecoded.records, found.indexed_to) == ([1], 0, 3)
    assert check_field(topic.index, FIELD, 0, no_pace, lambda: False) == ([], -1)


@pytest.mark.parametrize("batch_records", [1, 60])
def test_values_share_calls_to_the_subprocess(topic, monkeypatch, batch_records):
    calls, call = [], WorkerProcess.call
    monkeypatch.setattr(WorkerProcess, "call", lambda *arguments: calls.append(1) or call(*arguments))
    topic.register()
    for first in range(0, 60, batch_records):
        topic.append(*map(avro, range(first, first + batch_records)))
    topic.build()
    assert len(calls) < 10
    assert topic.find(b"41").offsets == [41]


def test_no_schema_is_loaded_under_the_lock_that_producers_need(topic, monkeypatch):
    held, load = [], Converter._load
    monkeypatch.setattr(Converter, "_load", lambda *arguments: held.append(budget.is_held()) or load(*arguments))
    topic.register()
    topic.append(avro(7), *[bytes(1000)] * 100, codec=codec_number("zstd"))
    topic.build()
    assert held == [False] and topic.find(b"7").offsets == [0]


@pytest.mark.parametrize("newest_first", [False, True])
def test_pages_report_each_undecoded_record_once(topic, newest_first):
    topic.register()
    for _ in range(2):
        topic.append(prefix(1), avro(1), prefix(9), avro(1), prefix(1))
    topic.build()
    pages = [topic.find(b"1", limit=1, newest_first=newest_first)]
    while pages[-1].next != -1:
        pages.append(topic.find(b"1", limit=1, newest_first=newest_first, start=pages[-1].next))
    assert sorted(offset for page in pages for offset in page.offsets) == [1, 3, 6, 8]
    assert sum(page.undecoded.records for page in pages) == 6


@pytest.mark.parametrize(("value", "indexed_to"), [(avro(1), 0), (b'{"order": 1}', 1)])
def test_an_older_file_is_rebuilt_only_if_it_has_unreadable_records(topic, value, indexed_to):
    topic.append(value)
    topic.build()
    (path,) = Path(topic.log.directory, "lookup").iterdir()
    old_tag = blake2b(b"1:json:order", digest_size=8).hexdigest()
    os.rename(path, path.with_name(old_tag + path.name[len(old_tag) :]))
    topic.register()
    topic.open()
    found = topic.find(b"1")
    assert (found.offsets, found.indexed_to) == ([0], indexed_to)
