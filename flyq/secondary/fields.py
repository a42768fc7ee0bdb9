"""Extracts terms (the values to index) from records. Indexing and lookups share this code so that they agree.

The terms of each kind of indexed field are:

- key: the bytes of the record's key.
- header:NAME: every value of that header.
- json, cbor: the scalar at the field's path in the record's value, or each scalar of an array at that path. Strings are
  UTF-8, bytes are unchanged, and numbers and booleans use JSON notation. Null, a map or a missing path yields no term
  and no error.

Unreadable values (invalid JSON, non-strict CBOR, too large, too deep, too many terms) count as failures and yield no
terms, so neither an index lookup nor a scan finds them.

For a json field, a value that is framed with a schema is decoded with it. That can fail now and succeed later, as when
the schema has not arrived yet. Its batch then gets the term `UNINDEXED`, so that every lookup tries again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias, TypeVar, cast

import msgspec

from flyq.model import cbor
from flyq.model.errors import CorruptBatch, FlyqError, MalformedCbor, NotRegistered, UnsupportedCodec
from flyq.model.index_fields import CBOR, HEADER, JSON, KEY, IndexField
from flyq.model.limits import KIB, MIB
from flyq.records.decoding.keys import read_keys
from flyq.records.decoding.slices import Slice, Slices, open_slices
from flyq.records.formats.body import Columns
from flyq.records.header import BatchHeader
from flyq.records.message import Headers
from flyq.registry.conversion import ATTEMPTS, Unprepared
from flyq.registry.decoder import Field, FieldReader, RecordDecoder, prefix_of
from flyq.registry.jobs import Action
from flyq.schema.framing import PREFIX_SIZE
from flyq.secondary.part import MAX_TERM

MAX_DOCUMENT = 256 * KIB
"""Larger JSON or CBOR values are not decoded, because that would hold the GIL for milliseconds."""
MAX_DEPTH = 64
MAX_JSON_DEPTH = 400
"""The deepest JSON nesting that is indexed. It is well below the decoder's own limit, which varies with the caller's
stack depth. Documents too short to be nested this deeply skip the depth check."""
MAX_TERMS_PER_RECORD = 1_000
"""Keeps one record's array from filling the index."""
MAX_BATCH_TERM_BYTES = 16 * MIB
"""The memory limit for one field's distinct terms in one batch."""
UNINDEXED = b"\xff" * MAX_TERM
"""A placeholder term that replaces a batch's terms if they exceed `MAX_BATCH_TERM_BYTES`. It counts as one failure.
A batch with an undecoded record has it too. Every lookup reads the batches that have this term."""
_TERM_OVERHEAD = 100
_HEADERS_PER_STEP = 8
_MAX_INT_BITS = 4_000

_T = TypeVar("_T")
_HeaderColumn: TypeAlias = Sequence[Headers | None] | None
_UNREADABLE, _NOT_FRAMED = object(), object()
_decode_json = msgspec.json.Decoder().decode


class Extracted(NamedTuple):
    """One field's terms in a batch, the position of each term's record, and the number of unreadable records.

    `undecoded` has the position and error of those among them that are framed with a schema.
    """

    terms: Sequence[bytes]
    records: Sequence[int]
    failures: int
    undecoded: Sequence[tuple[int, str]] = ()

    def indexed(self) -> Extracted:
        """Return what the index stores for these records."""
        return Extracted([*self.terms, UNINDEXED], (), self.failures) if self.undecoded else self


class _Undecoded(NamedTuple):
    reason: str


class Extractor:
    """Extracts the terms of several fields at once, so that each document is decoded only once."""

    def __init__(self, fields: Sequence[IndexField], decoder: RecordDecoder | None = None) -> None:
        self._decoder = decoder or RecordDecoder()
        self._run: Sequence[tuple[memoryview, BatchHeader]] = ()
        self._reader: FieldReader | None = None
        """For the current run or slice, once that has had a framed value."""
        self._may_wait = True
        self.fields = tuple(fields)
        self._needs_only_keys = [field.kind for field in fields] == [KEY]
        self._keys_and_headers = [
            (field_number, field) for field_number, field in enumerate(fields) if field.kind in (KEY, HEADER)
        ]
        self._json = [(field_number, field.path) for field_number, field in enumerate(fields) if field.kind == JSON]
        self._cbor = [(field_number, field.path) for field_number, field in enumerate(fields) if field.kind == CBOR]

    def prepared(self, work: Callable[[], _T]) -> _T:
        """Call `work`, which opens a batch and extracts its terms. It is repeated after a wait for schemas."""
        attempts = iter(ATTEMPTS)
        while True:
            self._may_wait = next(attempts)
            try:
                return work()
            except Unprepared as unprepared:
                prepare = unprepared.prepare
            finally:
                self._may_wait = True
            prepare()

    def extract_run(self, batches: Sequence[tuple[memoryview, BatchHeader]]) -> list[list[Extracted]]:
        """Like `extract_batch`, for one batch or several small ones, whose framed values are decoded together."""
        self._run = batches if len(batches) > 1 else ()
        try:
            return [self.extract_batch(batch, header) for batch, header in batches]
        finally:
            self._run, self._reader = (), None

    def extract_batch(self, batch: memoryview, header: BatchHeader) -> list[Extracted]:
        """Like `extract`, for a stored batch, but the positions of the records may be missing.

        If the batch cannot be decoded, all its records count as failures.
        """
        if self._json:
            return self.prepared(partial(self._extract_batch, batch, header))
        return self._extract_batch(batch, header)

    def _extract_batch(self, batch: memoryview, header: BatchHeader) -> list[Extracted]:
        if header.record_count == 0:
            return [Extracted((), (), 0)] * len(self.fields)
        try:
            if self._needs_only_keys and (keys := read_keys(batch, header)) is not None:
                return [Extracted(keys, (), 0)]
            with open_slices(batch, header) as slices:
                # `layout` is None if the batch was small enough to be decoded whole, as a single slice.
                if slices.layout is not None:
                    return self._extract_slices(slices)
                found = self.extract(slices[0].columns)
                return [extracted.indexed() for extracted in found] if self._json else found
        except (CorruptBatch, UnsupportedCodec):
            return [Extracted((), (), header.record_count)] * len(self.fields)

    def extract_slice(self, part: Slice) -> Iterator[list[Extracted]]:
        """Like `extract`, for one slice (consecutive records) of a batch.

        A large record (`part.raw` is set) may have a million headers, so its terms are yielded in several steps.
        """
        columns = part.columns
        if part.raw is None or columns.headers is None:
            yield self.extract(columns)
            return
        yield self._extract(Columns(None, columns.keys, columns.values, None, None), columns.headers)
        headers = iter(columns.headers[0] or ())
        while group := tuple(islice(headers, _HEADERS_PER_STEP)):
            yield self.extract(Columns(None, None, [None], [group], None))

    def _extract_slices(self, slices: Slices) -> list[Extracted]:
        """Collect the distinct terms of a large batch. The positions of their records are not reported."""
        found: list[set[bytes] | None] = [set() for _ in self.fields]
        sizes, failures = [0] * len(found), [0] * len(found)
        for step in chain.from_iterable(map(self.extract_slice, slices)):
            for field_number, (terms, extracted) in enumerate(zip(found, step, strict=True)):
                failures[field_number] += extracted.failures
                if terms is not None:
                    new_terms = {term[:MAX_TERM] for term in extracted.indexed().terms} - terms
                    terms |= new_terms
                    sizes[field_number] += sum(map(len, new_terms)) + _TERM_OVERHEAD * len(new_terms)
                    if sizes[field_number] > MAX_BATCH_TERM_BYTES:
                        found[field_number] = None
        return [
            Extracted([UNINDEXED], (), failed + 1) if terms is None else Extracted(list(terms), (), failed)
            for terms, failed in zip(found, failures, strict=True)
        ]

    def extract(self, columns: Columns) -> list[Extracted]:
        """Return one result per field, in order. Invalid record contents never raise."""
        return self._extract(columns, columns.headers)

    def _extract(self, columns: Columns, framing: _HeaderColumn) -> list[Extracted]:
        """`framing` has the headers that may name the values' schemas."""
        found = {
            number: _key_terms(columns.keys) if field.kind == KEY else _header_terms(columns.headers, field.path[0])
            for number, field in self._keys_and_headers
        }
        if self._json:
            if not self._run:
                self._reader = None
            read_framed = partial(self._read_framed, columns.values, framing)
            found |= _document_terms(columns.values, _read_json, self._json, read_framed)
        if self._cbor:
            found |= _document_terms(columns.values, _read_cbor, self._cbor)
        return [found[field_number] for field_number in range(len(self.fields))]

    def _read_framed(self, values: Sequence[bytes | None], column: _HeaderColumn, position: int, value: bytes) -> Any:
        headers = () if column is None else column[position] or ()
        if not (prefix := prefix_of(value, headers, "value")):
            return _NOT_FRAMED
        if self._reader is None:
            self._reader = FieldReader(self._decoder, MAX_DOCUMENT, Action.SEARCH)
            self._reader.ahead.may_wait = self._may_wait
            self._reader.expect(_values_of_run(self._run) if self._run else _values(values, column))
        try:
            return _decode_json(self._reader.json(value, headers, "value"))
        except NotRegistered as error:
            # A JSON object can be read without its schema, which an external registry may have.
            document = _read_json(value[PREFIX_SIZE:]) if len(prefix) == PREFIX_SIZE else None
            return document if type(document) is dict else _Undecoded(error.message)
        except FlyqError as error:
            return _Undecoded(error.message)
        except (ValueError, RecursionError) as error:  # a number beyond the range of a float, or deep nesting
            return _Undecoded(f"the data cannot be indexed: {error}")


def _values(values: Sequence[bytes | None], column: _HeaderColumn) -> Iterator[Field]:
    for position, value in enumerate(values):
        if value is not None:
            yield value, () if column is None else column[position] or (), "value"


def _values_of_run(batches: Sequence[tuple[memoryview, BatchHeader]]) -> Iterator[Field]:
    for batch, header in batches:
        if header.record_count:
            with suppress(CorruptBatch, UnsupportedCodec), open_slices(batch, header) as slices:
                columns = slices[0].columns
                yield from _values(columns.values, columns.headers)


def _key_terms(keys: Sequence[bytes | None] | None) -> Extracted:
    if keys is None:
        return Extracted((), (), 0)
    if None not in keys:
        return Extracted(cast("Sequence[bytes]", keys), range(len(keys)), 0)
    return _from_pairs([(i, key) for i, key in enumerate(keys) if key is not None], 0)


def _from_pairs(
    pairs: Sequence[tuple[int, bytes]], failures: int, undecoded: Sequence[tuple[int, str]] = ()
) -> Extracted:
    return Extracted([term for _, term in pairs], [i for i, _ in pairs], failures, undecoded)


def _header_terms(column: _HeaderColumn, header_name: str) -> Extracted:
    pairs = [
        (i, value)
        for i, headers in enumerate(column or ())
        if headers is not None
        for name, value in headers
        if name == header_name and value is not None
    ]
    return _from_pairs(pairs, 0)


def _document_terms(
    values: Sequence[bytes | None],
    read: Callable[[bytes], Any],
    paths: Sequence[tuple[int, tuple[str, ...]]],
    read_framed: Callable[[int, bytes], Any] = lambda position, value: _NOT_FRAMED,
) -> dict[int, Extracted]:
    """Return the terms by field number. Works record by record, so that only one decoded document is in memory."""
    found: dict[int, list[tuple[int, bytes]]] = {field_number: [] for field_number, _ in paths}
    failures = dict.fromkeys(found, 0)
    undecoded: list[tuple[int, str]] = []
    for i, value in enumerate(values):
        if value is None:
            continue
        document = read(value)
        if type(document) is not dict and (framed := read_framed(i, value)) is not _NOT_FRAMED:
            document = framed
            if type(framed) is _Undecoded:
                undecoded.append((i, framed.reason))
                document = _UNREADABLE
        for field_number, path in paths:
            terms = None if document is _UNREADABLE else _terms(document, path)
            if terms is None:
                failures[field_number] += 1
            else:
                for term in terms:
                    found[field_number].append((i, term))
    return {number: _from_pairs(pairs, failures[number], undecoded) for number, pairs in found.items()}


def _read_json(value: bytes) -> Any:
    if len(value) > MAX_DOCUMENT:
        return _UNREADABLE
    try:
        document = _decode_json(value)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return _UNREADABLE
    if (
        len(value) > 2 * MAX_JSON_DEPTH
        and value.count(b"[") + value.count(b"{") > MAX_JSON_DEPTH
        and _is_too_deep(document)
    ):
        return _UNREADABLE
    return document


def _read_cbor(value: bytes) -> Any:
    if len(value) > MAX_DOCUMENT:
        return _UNREADABLE
    try:
        return cbor.decode(value, max_depth=MAX_DEPTH)
    except MalformedCbor:
        return _UNREADABLE


def _is_too_deep(document: Any) -> bool:
    """Return whether the document is nested deeper than `MAX_JSON_DEPTH`, without using recursion."""
    level = [document]
    for _ in range(MAX_JSON_DEPTH):
        level = [
            child
            for item in level
            if type(item) in (dict, list)
            for child in (item.values() if type(item) is dict else item)
            if type(child) in (dict, list)
        ]
        if not level:
            return False
    return True


def _terms(document: Any, path: tuple[str, ...]) -> Sequence[bytes] | None:
    """Return the terms at `path`, or None if there are too many or one cannot be encoded."""
    for name in path:
        if type(document) is not dict or name not in document:
            return ()
        document = document[name]
    if type(document) is not list:
        return _scalar(document)
    found: list[bytes] = []
    for item in document:
        term = _scalar(item)
        if term is None:
            return None
        found += term
        if len(found) > MAX_TERMS_PER_RECORD:
            return None
    return found


def _scalar(value: Any) -> tuple[bytes, ...] | None:
    """Return the term of a scalar, an empty tuple for null or a non-scalar, or None if it cannot be encoded."""
    if type(value) is str:
        try:
            return (value.encode(),)
        except UnicodeEncodeError:
            return None
    if type(value) is bytes:
        return (value,)
    if value is True or value is False:
        return (b"true" if value else b"false",)
    if type(value) is int:
        return (b"%d" % value,) if value.bit_length() < _MAX_INT_BITS else None
    if type(value) is float:
        return (repr(value).encode(),)
    return ()
