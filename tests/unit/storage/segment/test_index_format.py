"""Index files round-trip, and corrupt data is never trusted."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.storage.segment.index_format import (
    FOOTER_SIZE,
    OFFSETS,
    TIMES,
    Footer,
    IndexKind,
    decode_footer,
    decode_journal,
    decode_sealed,
    encode_block,
    encode_sealed,
    journal_seed,
)

FOOTER = Footer(1000, 2000, 123_456, 1_700_000_000_000, 0, 0, "sparse-bytes:4096")
kinds = st.sampled_from([OFFSETS, TIMES])
rows = st.lists(st.tuples(st.integers(0, 2**31), st.integers(0, 2**31)), max_size=30)


def pack(kind: IndexKind, entries: list[tuple[int, int]]) -> bytes:
    return b"".join(kind.entry.pack(*entry) for entry in entries)


@settings(max_examples=60, deadline=None)
@given(kinds, rows)
def test_a_sealed_file_round_trips(kind: IndexKind, entries: list[tuple[int, int]]) -> None:
    data = encode_sealed(kind, pack(kind, entries), FOOTER)
    found = decode_sealed(kind, data)
    assert found is not None
    footer, view = found
    assert (footer.base_offset, footer.next_offset, footer.log_size, footer.tag) == (
        1000, 2000, 123_456, "sparse-bytes:4096",
    )  # fmt: skip
    assert footer.entries == len(entries) and bytes(view) == pack(kind, entries)
    assert decode_footer(kind, data[-FOOTER_SIZE:], len(data)) == footer
    assert decode_sealed(TIMES if kind is OFFSETS else OFFSETS, data) is None


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(kinds, rows, st.data())
def test_a_changed_sealed_file_is_refused(kind: IndexKind, entries: list[tuple[int, int]], data: st.DataObject) -> None:
    valid_bytes = encode_sealed(kind, pack(kind, entries), FOOTER)
    at = data.draw(st.integers(0, len(valid_bytes) - 1))
    flipped = bytearray(valid_bytes)
    flipped[at] ^= 1 << data.draw(st.integers(0, 7))
    assert decode_sealed(kind, flipped) is None
    assert decode_sealed(kind, valid_bytes[:at]) is None
    assert decode_sealed(kind, valid_bytes + valid_bytes[at:]) is None or at == len(valid_bytes)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(kinds, st.lists(rows.filter(bool), max_size=5), st.data())
def test_a_torn_journal_gives_whole_blocks(
    kind: IndexKind, blocks: list[list[tuple[int, int]]], data: st.DataObject
) -> None:
    seed = journal_seed(kind, 77, "per-batch")
    file, crc, ends = b"", seed, [(0, 0)]
    for entries in blocks:
        block, crc = encode_block(kind, pack(kind, entries), crc)
        file += block
        ends.append((len(file), ends[-1][1] + len(entries)))
    cut = data.draw(st.integers(0, len(file)))
    found = decode_journal(kind, file[:cut] + b"\x01" * data.draw(st.integers(0, 40)), seed)
    end, count = max(pair for pair in ends if pair[0] <= cut)
    assert found.valid_bytes == end
    assert found.entries == pack(kind, [entry for entries in blocks for entry in entries])[: count * kind.entry.size]
    whole = decode_journal(kind, file, seed)
    assert whole.crcs[-1] == crc and whole.counts[-1] == sum(map(len, blocks))


@settings(max_examples=100, deadline=None)
@given(kinds, st.binary(max_size=400))
def test_garbage_gives_no_entries(kind: IndexKind, garbage: bytes) -> None:
    assert decode_sealed(kind, garbage) is None
    assert decode_journal(kind, garbage, journal_seed(kind, 0, "x")).entries == b""


def test_a_journal_belongs_to_one_segment_and_strategy() -> None:
    block, _ = encode_block(OFFSETS, pack(OFFSETS, [(1, 2)]), journal_seed(OFFSETS, 5, "per-batch"))
    assert decode_journal(OFFSETS, block, journal_seed(OFFSETS, 5, "per-batch")).valid_bytes == len(block)
    for other in (journal_seed(OFFSETS, 6, "per-batch"), journal_seed(OFFSETS, 5, "other"), journal_seed(TIMES, 5, "")):
        assert decode_journal(OFFSETS, block, other).valid_bytes == 0
