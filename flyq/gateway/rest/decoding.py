"""Adds the decoded form of framed keys and values to the records of an HTTP response."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple, TypeVar

from aiohttp import web

from flyq.gateway.query import flag
from flyq.gateway.upgrade import peer_of
from flyq.model.dead_letters import ORIGIN_HEADERS
from flyq.model.errors import FlyqError, InvalidSchema, NotRegistered
from flyq.model.request import Peer
from flyq.records.decoding import budget
from flyq.records.message import StoredRecord
from flyq.registry.conversion import AHEAD_RECORDS, ATTEMPTS, Unprepared
from flyq.registry.copies import FIELDS, fingerprint
from flyq.registry.decoder import FieldReader, RecordDecoder, prefix_of, schema_name
from flyq.registry.record_filter import MAX_DECODED_BYTES, Decoded, Record
from flyq.registry.records import Version
from flyq.schema.framing import schema_id

_FIRST_AHEAD_RECORDS = 16
"""A page may need only a few records of each partition."""

_T = TypeVar("_T")


class Schemas(NamedTuple):
    """The broker's registry, and a function that says whether a client may describe a subject."""

    decoder: RecordDecoder
    may_describe: Callable[[Peer, str], bool]

    def decoding_for(self, request: web.Request) -> Decoding | None:
        """Return None if the request has `raw=1`, or the cluster has no schemas."""
        if flag(request.query, "raw") or not self.decoder.registry.exists:
            return None
        peer = peer_of(request)
        return Decoding(self.decoder, lambda subject: self.may_describe(peer, subject), request.match_info["name"])


NO_SCHEMAS = Schemas(RecordDecoder(), lambda peer, subject: False)


class Decoding:
    """Decodes the records of one request, in one thread at a time."""

    def __init__(self, decoder: RecordDecoder, is_visible: Callable[[str], bool], topic: str) -> None:
        """Call it on the event loop, which changes the subjects."""
        self._with_subject = _fields_with_subjects(decoder.registry.state.subjects, topic)
        self._decoder = decoder
        self._reader = FieldReader(decoder, MAX_DECODED_BYTES)
        self._is_visible = is_visible
        self._unknown: set[bytes] = set()
        """The prefixes whose schemas the current job has missed."""
        self._outage = ""

    def ahead_of(self, records: Iterable[StoredRecord], names: Sequence[str]) -> Iterator[StoredRecord]:
        """Yield the records of one batch, in a way that makes `field` faster for the fields `names`."""
        remaining, count = iter(records), _FIRST_AHEAD_RECORDS
        while group := _take(remaining, count):
            fields = ((getattr(record, name), record.headers, name) for record in group for name in names)
            self._reader.expect(field for field in fields if field[0] is not None)
            yield from group
            count = min(2 * count, AHEAD_RECORDS)

    def field(self, record: Record, name: str) -> Decoded | None:
        """Decode the record's "key" or "value", or return None if that is not framed. Call it only within `run`."""
        data = record.key if name == "key" else record.value
        if data is None or not (prefix := prefix_of(data, record.headers, name)):
            return None
        try:
            text = self._reader.json(data, record.headers, name)
        except NotRegistered as error:
            self._unknown.add(prefix)
            if not self._outage and not self._expects_schema(record, name, prefix):
                return None
            lag = f"schema {schema_name(prefix)} is not known yet: {self._outage}"
            return Decoded(schema_id(prefix), error=lag if self._outage else error.message)
        except FlyqError as error:
            return Decoded(schema_id(prefix), error=error.message)
        number = schema_id(prefix) or next((it.id for it in self._decoder.uses(prefix)), None)
        return Decoded(number, text, speller=self._reader.speller(prefix))

    def _expects_schema(self, record: Record, name: str, prefix: bytes) -> bool:
        """Other binary data, such as a 64-bit number, can look as if it began with the id of an unknown schema."""
        is_letter = any(header in ORIGIN_HEADERS for header, _ in record.headers)
        return name in self._with_subject or is_letter or schema_id(prefix) is None

    async def run(self, work: Callable[[], _T]) -> _T:
        """Like `budget.run`, but if `work` has missed a schema, catch up with the registry and run it again."""
        self._unknown.clear()
        result = await self._run_prepared(work)
        if not self._unknown or self._outage:
            return result
        self._outage = await self._decoder.catch_up()
        if self._outage or any(map(self._decoder.uses, self._unknown)):
            return await self._run_prepared(work)
        return result

    async def _run_prepared(self, work: Callable[[], _T]) -> _T:
        attempts = iter(ATTEMPTS)
        while True:
            self._reader.ahead.may_wait = next(attempts)
            try:
                return await budget.run(None, work)
            except Unprepared as unprepared:
                prepare = unprepared.prepare
            await asyncio.to_thread(prepare)

    def name_schemas(self, records: Iterable[dict[str, Any]], topic: str) -> None:
        """Add each schema's type and fingerprint, and a subject and version that the client may describe.

        Of several subjects, prefer the topic's own, and then one whose topic it is named after, as for dead letters.
        """
        names = cache(self._names)
        for record in records:
            for name, entry in record.get("decoded", {}).items():
                if "schema_id" in entry:
                    entry.update(names(entry["schema_id"], topic, name))

    def _names(self, number: int, topic: str, field: str) -> dict[str, Any]:
        def rank(use: Version) -> tuple[object, ...]:
            is_related = topic.startswith(use.subject.removesuffix(f"-{field}"))
            return use.subject != f"{topic}-{field}", not is_related, use.deleted, use.subject, -use.version

        state = self._decoder.registry.state
        if not (uses := state.uses(number)):
            return {}
        names: dict[str, Any] = {"type": uses[-1].schema_type}
        with suppress(InvalidSchema):
            names["fingerprint"] = fingerprint(state.resolve(*uses[0].content))
        use = next((use for use in sorted(uses, key=rank) if self._is_visible(use.subject)), None)
        return names if use is None else names | {"subject": use.subject, "version": use.version}


def _fields_with_subjects(subjects: Iterable[str], topic: str) -> set[str]:
    """A subject is named after the topic, and either a field or a record's qualified name, which may be for both."""
    suffixes = {name.removeprefix(f"{topic}-") for name in subjects if name.startswith(f"{topic}-")}
    return set(FIELDS) if any("." in it and "-" not in it for it in suffixes) else suffixes.intersection(FIELDS)


def _take(records: Iterator[StoredRecord], count: int) -> list[StoredRecord]:
    """Return the next `count` records, or fewer large ones."""
    taken, size = [], 0
    for record in records:
        taken.append(record)
        size += len(record.key or b"") + len(record.value or b"")
        if len(taken) == count or size >= MAX_DECODED_BYTES:
            break
    return taken


async def run_decoding(decoding: Decoding | None, work: Callable[[], _T]) -> _T:
    """Run `work` in a thread, within the memory budget for decompression."""
    return await (budget.run(None, work) if decoding is None else decoding.run(work))
