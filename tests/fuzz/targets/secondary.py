"""Secondary indexes: their files, and field extraction from untrusted records."""

from __future__ import annotations

import struct
from typing import Any, cast

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.index_fields import parse_index_field
from flyq.records.formats.body import Columns
from flyq.secondary.blocks import blocks_of_part
from flyq.secondary.fields import Extractor
from flyq.secondary.file_format import FOOTER_SIZE, ROW, Block, Postings, decode_footer
from flyq.secondary.file_writer import PartSummary, write_index
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import IndexDamaged
from flyq.storage.files.file_cache import FileCache
from tests.fuzz.target import CBOR, JSON, Target, seal_end
from tests.fuzz.targets.memory_file import MemoryFile, written
from tests.support.storage.index_files import encode_block, part_of


def _index_files() -> list[bytes]:
    few = Postings([b"a", b"ab", b"b"], [5, [6, 9, 12], 7])
    many = Postings([b"%04d" % i for i in range(600)], range(5, 605))
    return [
        _index_file_of(few, PartSummary("key", 5, 20, 1, 9, 5, 1)),
        _index_file_of(many, PartSummary("json:a.b", 5, 700, 1, 695, 600, 0)),
    ]


def _index_file_of(postings: Postings, span: PartSummary) -> bytes:
    found = [[each] if isinstance(each, int) else each for each in postings.offsets]
    batches = sorted((offset, [term]) for term, each in zip(postings.terms, found, strict=True) for offset in each)
    blocks = blocks_of_part(part_of(batches, span.base, span.next_offset), lambda _: None)
    return written(lambda fs: write_index(fs, "d/i", span, blocks, lambda _: None, wall_ms=1, elapsed_ms=lambda: 2))


def _seal_index(data: bytes) -> bytes:
    """Recompute the checksums of the footer, the tables and any blocks that the table still locates."""
    if len(data) < FOOTER_SIZE:
        return data
    mutated = bytearray(data)
    _seal_footer(mutated)
    footer = decode_footer(memoryview(bytes(mutated[-FOOTER_SIZE:])), len(mutated))
    if footer is None:
        return bytes(mutated)
    end = footer.blocks_size
    tables = slice(end, end + footer.tables_size)
    rows = [row[0] for row in ROW.iter_unpack(mutated[end : end + footer.blocks * ROW.size])]
    for start, stop in zip(rows, [*rows[1:], end], strict=True):
        if start + 4 < stop <= end:
            mutated[stop - 4 : stop] = crc32c(mutated[start : stop - 4]).to_bytes(4, "big")
    struct.pack_into(">I", mutated, len(mutated) - 16, crc32c(mutated[tables]))
    _seal_footer(mutated)
    return bytes(mutated)


def _seal_footer(data: bytearray) -> None:
    data[-4:] = crc32c(data[-FOOTER_SIZE:-4]).to_bytes(4, "big")


def _index_file(data: bytes) -> None:
    file = IndexFile(cast(Any, MemoryFile(data)), FileCache(1), "i")
    for term in (b"", b"ab", b"0300"):
        file.find(term, prefix=False, low=0, high=2**62)
        file.find(term, prefix=True, low=0, high=2**62)
    file.verify()


def _block(data: bytes) -> None:
    block = Block(memoryview(data), 100)
    postings = block.postings()
    assert [block.term(entry) for entry in range(len(postings.terms))] == list(postings.terms)


def _footer(data: bytes) -> None:
    footer = decode_footer(memoryview(data)[-FOOTER_SIZE:], len(data))
    assert footer is None or footer.size == len(data)


_EXTRACTOR = Extractor([parse_index_field(text) for text in ("key", "header:h", "json:a.b", "cbor:a.b", "json:c")])


def _fields(data: bytes) -> None:
    """No record may make field extraction fail."""
    found = _EXTRACTOR.extract(Columns(None, [data], [data], [(("h", data),)], None))
    assert all(len(field.terms) == len(field.records) for field in found)


_JSON = b'{"a": {"b": [1, 2.5, "x", true, null, 12345678901234567890]}, "c": "text"}'

TARGETS = (
    Target("secondary-index", _index_file, _index_files(), (IndexDamaged,), _seal_index),
    Target(
        "index-block", _block, [encode_block([b"a", b"bc"], b"\1\2", [105, 106, 109], 100)], (ValueError,), seal_end
    ),
    Target("index-footer", _footer, _index_files(), (), seal_end),
    Target("json-fields", _fields, [_JSON], (), tree=JSON),
    Target("cbor-fields", _fields, [CBOR.dump(JSON.load(_JSON))], (), tree=CBOR),
)
