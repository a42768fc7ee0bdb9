"""Evicting a producer makes room for a new one and never lets a retry be appended twice."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.model.errors import DuplicateSequence, FencedProducer, TooManyProducers
from flyq.model.limits import MAX_PRODUCERS_PER_PARTITION, PRODUCER_EXPIRY_MS
from flyq.records.builder import encode_batch
from flyq.records.header import iter_headers, stamp_producer
from flyq.storage.producers.evictions import PAGE_IDS, EvictedProducers
from flyq.storage.producers.sequence_check import check_sequences, limit_problem
from flyq.storage.producers.snapshot import decode_snapshot, encode_snapshot
from flyq.storage.producers.state import ProducerTable
from tests.support.storage.batch_headers import header
from tests.unit.storage.log_helpers import NOW, config, new_log, put, reopen

IDS = [0, 1, PAGE_IDS - 1, PAGE_IDS, 7 << 38 | 2, 2**63 - 1]


def send(table: ProducerTable, producer_id: int, sequence: int = 0, now_ms: int = 0) -> bool:
    """Offer a batch as a leader does, and return whether it was appended."""
    if check_sequences(table, [(0, header(producer_id, sequence))], now_ms) is not None:
        return False
    table.appended(producer_id, 0, sequence, 0, 0, now_ms)
    return True


def first_batch(producer_id: int) -> bytearray:
    data = encode_batch([NOW], [b"key"], [b"value"])
    stamp_producer(data, producer_id, 0, 0)
    return data


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(IDS), st.integers(0, 8), st.booleans()), max_size=60))
def test_new_producers_are_admitted_and_retries_never_appended(steps: list[tuple[int, int, bool]]) -> None:
    table, written = ProducerTable(limit=2), dict.fromkeys(IDS, 0)
    for producer_id, wanted, restart in steps:
        if restart:
            rows = decode_snapshot(encode_snapshot(0, table.rows(0)), "snapshot", 0)
            table = ProducerTable(limit=2)
            table.load(rows, 0)
        sequence = min(wanted, written[producer_id])
        try:
            appended = send(table, producer_id, sequence)
        except (FencedProducer, DuplicateSequence):
            assert written[producer_id] > 0
        else:
            assert appended == (sequence == written[producer_id])
            written[producer_id] += appended
        assert len(table) <= 2


def test_an_active_producer_is_not_evicted() -> None:
    table = ProducerTable(limit=2)
    for sequence in range(10):
        assert send(table, 0, sequence)
        assert send(table, 100 + sequence)


def test_evicted_ids_are_bounded_and_expire() -> None:
    table = ProducerTable(limit=1)
    table.evicted = EvictedProducers(max_pages=2)
    for page in range(3):
        send(table, page * PAGE_IDS, now_ms=page)
    with pytest.raises(TooManyProducers, match="too many were evicted"):
        send(table, 5, now_ms=PRODUCER_EXPIRY_MS - 1)
    assert "refused" in limit_problem(table, PRODUCER_EXPIRY_MS - 1)
    assert send(table, 5, now_ms=PRODUCER_EXPIRY_MS)
    assert 0 not in table.evicted and PAGE_IDS in table.evicted


def test_the_limit_is_reported_only_while_it_can_fail_a_send() -> None:
    table = ProducerTable(limit=1)
    assert not limit_problem(table, 0)
    send(table, 1)
    assert "DeliveryUnknown" in limit_problem(table, 119_999)
    assert not limit_problem(table, 120_000)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["kill", "stop", "truncation", "new replica"])
def test_an_eviction_survives(tmp_path: Path, event: str) -> None:
    log = new_log(tmp_path)
    put(log, *map(first_batch, range(MAX_PRODUCERS_PER_PARTITION + 2)))
    last = log.log_end_offset - 1
    if event == "truncation":
        log.truncate_to(last)
    elif event == "new replica":
        rows = log.producer_rows(last)
        log = new_log(tmp_path / "follower")
        log.reset_to(last, producers=rows)
    else:
        log = reopen(log, clean=event == "stop")
    with pytest.raises(FencedProducer, match="evicted"):
        log.check_sequences([(0, header(0, 0))])
    assert log.check_sequences([(0, header(2, 0))]) == [2]
    assert log.check_sequences([(0, header(last + 1, 0))]) is None


def test_compaction_keeps_the_batch_headers_of_evicted_producers(tmp_path: Path) -> None:
    log = new_log(tmp_path, config(cleanup_policy="compact"))
    log.producers.limit = 1
    put(log, *map(first_batch, range(3)))
    log.roll()
    log.high_watermark = 3
    compaction = log.compaction.begin_pass(1, NOW, budget=1 << 20, salt=bytes(16), pace=lambda size: None)
    compaction.build_key_map()
    assert [log.swap(prepared) for prepared in compaction.rewrite()] == [True]
    headers = [found for piece in log.stream_from_offset(0) for _, found in iter_headers(piece)]
    assert [(found.producer_id, found.record_count) for found in headers] == [(0, 0), (1, 0), (2, 1)]
