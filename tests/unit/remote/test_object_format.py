"""The format of remote objects."""

from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.records.header import iter_headers
from flyq.records.object_format import DamagedObject, ObjectWriter, UnknownVersion, check_block, parse_index, read_index
from tests.fuzz.target import seal_end
from tests.support.storage.remote_objects import encoded, stored_batch

SAMPLE = [stored_batch(7 + n, epoch=n // 4, producer=n % 3 - 1) for n in range(6)]
GOLDEN = Path(__file__).parents[2] / "formats/remote_object.bin"


def blocks_of(data, size):
    for entry in parse_index(data[size:], size):
        check_block(block := data[entry.position : entry.position + entry.size], entry)
        yield entry, block


@settings(max_examples=30)
@given(
    st.lists(st.tuples(st.integers(1, 4), st.booleans(), st.integers(-1, 3)), min_size=1, max_size=20),
    st.integers(1, 1000),
    st.integers(1, 20),
)
def test_an_object_keeps_its_batches_epochs_and_outcomes(shapes, block_bytes, batches_per_read):
    offsets = list(accumulate((records for records, _, _ in shapes), initial=50))
    epochs = list(accumulate(int(elects) for _, elects, _ in shapes))
    batches = [stored_batch(offsets[n], it[0], epoch=epochs[n], producer=it[2]) for n, it in enumerate(shapes)]
    reads = [b"".join(batches[n : n + batches_per_read]) for n in range(0, len(batches), batches_per_read)]
    found = encoded(reads, block_bytes)
    assert (found.next_offset, found.max_timestamp) == (offsets[-1], offsets[-2])
    assert set(found.unmarked) == {(producer, 0, producer % 2 == 0) for _, _, producer in shapes if producer >= 0}
    assert found.epochs == tuple((epoch, offsets[epochs.index(epoch)]) for epoch in sorted(set(epochs)))
    assert found.transactional == any(producer >= 0 for _, _, producer in shapes)
    assert len(found.data) == found.size + found.index_size
    blocks = list(blocks_of(found.data, found.size))
    assert blocks[0][0].base_offset == 50
    assert b"".join(block for _, block in blocks) == b"".join(batches)
    for entry, block in blocks:
        headers = [header for _, header in iter_headers(block)]
        assert len(block) <= block_bytes or len(headers) == 1
        assert entry.max_timestamp == headers[-1].max_timestamp
        assert [entry.is_aborted(it) for it in headers] == [it.producer_id in (1, 3) for it in headers]


def test_the_stored_format_does_not_change():
    found = encoded(SAMPLE, 200)
    assert found.data == GOLDEN.read_bytes()
    assert [list(entry.aborted) for entry, _ in blocks_of(GOLDEN.read_bytes(), found.size)] == [[], [9, 10], [12, 13]]


def test_every_changed_byte_and_every_truncation_is_noticed():
    found = encoded(SAMPLE, 200)
    for position in range(len(found.data)):
        changed = bytearray(found.data)
        changed[position] ^= 1
        for data in (changed, found.data[:position]):
            with pytest.raises(DamagedObject):
                list(blocks_of(data, found.size))


def test_a_later_version_is_not_damage():
    found = encoded(SAMPLE, 200)
    index = bytes(found.data[found.size :]).replace(b"\0\1FQRO", b"\0\2FQRO")
    with pytest.raises(UnknownVersion, match="format 2"):
        parse_index(seal_end(index), found.size)


@pytest.mark.parametrize(
    "second",
    [stored_batch(2), stored_batch(0), stored_batch(1)[:-1], stored_batch(1, producer=1)],
    ids=["gap", "overlap", "partial", "transactional"],
)
def test_gaps_partial_batches_and_unknown_outcomes_are_refused(second):
    writer = ObjectWriter()
    writer.add(stored_batch(0), None)
    with pytest.raises(ValueError, match="offset 1"):
        writer.add(second, None)


def index_of(data, *, short_read=None):
    """Return the index and the length of each read. The read with the number `short_read` lacks its first byte."""
    lengths = []

    def read(length, position):
        assert 0 <= position <= position + length <= len(data)
        lengths.append(length)
        return data[position + (len(lengths) == short_read) : position + length]

    return read_index(read, len(data)), lengths


def large_object(blocks):
    return encoded([stored_batch(n, size=3000) for n in range(blocks)], 1)


@pytest.mark.parametrize("aborted", [0, 1, 600])
def test_an_index_is_found_without_its_row(aborted):
    made = encoded([stored_batch(n, producer=n % 2) for n in range(2 * aborted + 1)], 20_000)
    data = bytes(made.data)
    assert index_of(data)[0] == data[made.size :]
    for damaged in (data[:-1], data[1:], data[:5], b""):
        with pytest.raises(DamagedObject):
            index_of(damaged)


@pytest.mark.parametrize(("blocks", "reads"), [(9, 1), (200, 2)])
def test_only_a_long_index_needs_a_second_read_and_neither_takes_the_whole_object(blocks, reads):
    made = large_object(blocks)
    index, lengths = index_of(bytes(made.data))
    assert index == made.data[made.size :] and len(lengths) == reads and sum(lengths) < made.size / 4


@pytest.mark.parametrize(("short_read", "message"), [(1, "incomplete"), (2, "does not match")])
def test_a_short_read_gives_no_index(short_read, message):
    with pytest.raises(DamagedObject, match=message):
        index_of(bytes(large_object(200).data), short_read=short_read)


@pytest.mark.parametrize(
    ("trailer", "error", "message"),
    [
        (b"\0\0\0\1\0\1FQXX", DamagedObject, "does not end with an index"),
        (b"\0\0\0\0\0\1FQRO", DamagedObject, "does not end with an index"),
        (b"\0\0\0\1\0\2FQRO", UnknownVersion, "format 2"),
    ],
    ids=["magic", "no blocks", "version"],
)
def test_the_trailer_is_checked_before_the_search(trailer, error, message):
    data = bytes(large_object(1).data).replace(b"\0\0\0\1\0\1FQRO", trailer)
    with pytest.raises(error, match=message):
        index_of(data)


def test_the_blocks_must_add_up_to_the_size():
    with pytest.raises(DamagedObject, match="does not match its size"):
        index_of(b"x" + bytes(large_object(2).data))
