"""Sorting and merging the blocks of a secondary index, against `sorted`."""

from __future__ import annotations

from operator import itemgetter

from flyq.secondary.block_merge import merge, sorted_bodies
from flyq.secondary.file_format import Block, with_checksum
from tests.fuzz.target import Target
from tests.support.storage.index_files import encode_block

_BODY = encode_block([b"", b"a", b"bc"], b"\1\1\2", [7, 5, 6, 2**32 - 1], 0)[:-4]


def _pairs(body: bytes) -> list[tuple[bytes, int]]:
    block = Block(memoryview(with_checksum(body)), 0)
    entries = range(int.from_bytes(body[:2]))
    return [(block.term(entry), offset) for entry in entries for offset in block.offsets(entry)]


def _merge(data: bytes) -> None:
    """Merge `data` as a block without its checksum. It need not be sorted, because that is not checked."""
    merged = list(merge([([data, data], 0), ([_BODY], 0)]))
    assert sorted(pair for body, _ in merged for pair in _pairs(body)) == sorted(2 * _pairs(data) + _pairs(_BODY))
    for body, terms in merged:
        assert terms == Block(memoryview(with_checksum(body)), 0).postings().terms


def _sort(data: bytes) -> None:
    terms = tuple(term[:255] for term in data.split(b" "))
    offsets = tuple(range(number, number + 1 + sum(term[:2])) for number, term in enumerate(terms[:20]))
    offsets += tuple(range(len(offsets), len(terms)))
    found = [pair for body in sorted_bodies(terms, offsets, 0) for pair in _pairs(body)]
    lists = [[each] if isinstance(each, int) else each for each in offsets]
    expected = [(term, offset) for term, each in zip(terms, lists, strict=True) for offset in each]
    assert found == sorted(expected, key=itemgetter(0))


TARGETS = (
    Target("merged_index", _merge, [_BODY], (ValueError,)),
    Target("sorted_index", _sort, [b"b  ab a b " + b"x" * 255, b"\1 " * 300]),
)
