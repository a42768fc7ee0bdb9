"""Sorting and merging yield every term and offset in valid blocks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flyq.secondary.block_merge import merge, sorted_bodies
from flyq.secondary.blocks import blocks_of_part, merged_blocks
from flyq.secondary.file_format import ENTRIES_PER_BLOCK, Block, EncodedBlock, encode_marks
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import SORT_RUN_TERMS, MemoryPart
from flyq.secondary.part import MAX_SPAN, MAX_TERM, IndexDamaged
from flyq.storage.files.file_cache import FileCache
from tests.support.storage.index_files import PATH, encode_block, part_of, written

BASE = 2**40


def no_pace(_: int) -> None:
    """Full speed."""


def pairs_in(blocks: Iterable[EncodedBlock]) -> list[tuple[bytes, int]]:
    """Decode and check the blocks."""
    pairs = []
    for data, first_term, marks in blocks:
        block = Block(memoryview(data), BASE)
        terms = block.postings().terms
        assert len(terms) <= ENTRIES_PER_BLOCK and (first_term, marks) == (terms[0], encode_marks(terms))
        pairs += [(term, offset) for entry, term in enumerate(terms) for offset in block.offsets(entry)]
    assert [term for term, _ in pairs] == sorted(term for term, _ in pairs)
    return sorted(pairs)


def parts_of(groups: list[list[list[bytes]]]) -> Iterator[MemoryPart]:
    """Yield adjacent parts, each with the batches of one group."""
    base = BASE
    for batches in groups:
        yield part_of(list(enumerate(batches, base)), base, base := base + len(batches) + 1)


def expected_pairs(groups: list[list[list[bytes]]]) -> list[tuple[bytes, int]]:
    batches = [terms for batches in groups for terms in (*batches, [])]
    return sorted({(term[:MAX_TERM], offset) for offset, terms in enumerate(batches, BASE) for term in terms})


_terms = st.lists(st.binary(max_size=2) | st.binary(min_size=MAX_TERM - 1, max_size=MAX_TERM + 1), max_size=8)


@pytest.mark.slow
@given(st.lists(st.lists(_terms, max_size=6), min_size=1, max_size=5))
@example([[[b"%d" % (n * 7919 % 10_007) for n in range(2 * SORT_RUN_TERMS + 1)], [b"5"]], [], [[b"5", b"50"]]])
@example([[[b"a", b"b"]] * 4_200, [[b"", b"a"]] * 256])
@example([[[bytes([n]) * MAX_TERM for n in range(256)]] * 17])
@settings(max_examples=40, deadline=None)
def test_sorting_and_merging_keep_every_term_and_offset(groups: list[list[list[bytes]]]) -> None:
    parts = list(parts_of(groups))
    files = [written(part)[1] for part in parts]
    assert pairs_in(blocks_of_part(parts[0], no_pace)) == expected_pairs(groups[:1])
    assert pairs_in(merged_blocks(files)) == expected_pairs(groups)


def test_a_block_has_the_documented_layout() -> None:
    part = part_of([(BASE + 1, [b"\xff", b"a"]), (BASE + 2**31, [b"a", b""])], BASE, BASE + 2**31 + 1)
    expected = encode_block([b"", b"a", b"\xff"], b"\1\2\1", [2**31, 1, 2**31, 1], 0)
    assert [block.data for block in blocks_of_part(part, no_pace)] == [expected]


def test_the_offsets_of_a_term_stay_in_the_order_of_the_sources() -> None:
    body = encode_block([b"a", b"b"], b"\1\1", [0, 1], 0)[:-4]
    expected = encode_block([b"a", b"b"], b"\3\3", [20, 0, 10, 21, 1, 11], 0)[:-4]
    assert list(merge([([body], 20), ([body], 0), ([], 5), ([body], 10)])) == [(expected, [b"a", b"b"])]


def test_a_body_whose_lengths_do_not_match_its_size_is_refused() -> None:
    body = encode_block([b"a", b"bc"], b"\1\2", [0, 1, 2], 0)[:-4]
    for wrong in (*(body[:size] for size in range(len(body))), body + b"\0", b"\0\0", b"\xff" + body[1:]):
        with pytest.raises(ValueError, match="column lengths"):
            list(merge([([wrong], 0)]))


@pytest.mark.parametrize("offset", [BASE - 1, BASE + 2**32])
def test_an_offset_that_the_file_cannot_hold_is_refused(offset: int) -> None:
    with pytest.raises(OverflowError):
        list(sorted_bodies([b"a"], [offset], BASE))


def test_a_merged_file_may_have_the_largest_span() -> None:
    middle, last = BASE + 2**31, BASE + MAX_SPAN - 1
    parts = part_of([(BASE, [b"a"])], BASE, middle), part_of([(last, [b"a"])], middle, last + 1)
    assert pairs_in(merged_blocks([written(part)[1] for part in parts])) == [(b"a", BASE), (b"a", last)]


def test_a_merge_reports_a_damaged_block() -> None:
    first, second = parts_of([[[b"a"]], [[b"%d" % n for n in range(600)]]])
    fs, file = written(second)
    data = bytearray(fs.read_bytes(PATH))
    data[file.footer.blocks_size - 5] ^= 1
    damaged = fs.open_append("/x/damaged")
    damaged.append([data])
    damaged.close()
    with pytest.raises(IndexDamaged):
        list(merged_blocks([written(first)[1], IndexFile(fs, FileCache(), "/x/damaged")]))
