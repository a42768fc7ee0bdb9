"""Adds the decoded form of framed keys and values to the records of an HTTP response."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, NamedTuple, TypeVar

import msgspec
from aiohttp import web

from flyq.gateway.query import flag
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import FlyqError, NotRegistered
from flyq.model.limits import MIB
from flyq.model.request import Peer
from flyq.records.decoding import budget
from flyq.records.message import StoredRecord
from flyq.registry.decoder import RecordDecoder, prefix_of, schema_name
from flyq.registry.records import Version
from flyq.schema.framing import schema_id

_MAX_DECODED_BYTES = MIB

_T = TypeVar("_T")


class Decoded(NamedTuple):
    """A framed key or value as JSON text, or else the `error` that prevents that."""

    schema_id: int | None
    json: bytes = b""
    error: str = ""


class Schemas(NamedTuple):
    """The broker's registry, and a function that says whether a client may describe a subject."""

    decoder: RecordDecoder
    may_describe: Callable[[Peer, str], bool]

    def decoding_for(self, request: web.Request) -> Decoding | None:
        """Return None if the request has `raw=1`, or the cluster has no schemas."""
        if flag(request.query, "raw") or not self.decoder.registry.exists:
            return None
        peer = peer_of(request)
        return Decoding(self.decoder, lambda subject: self.may_describe(peer, subject))


NO_SCHEMAS = Schemas(RecordDecoder(), lambda peer, subject: False)


class Decoding:
    """Decodes the records of one request, in one thread at a time."""

    def __init__(self, decoder: RecordDecoder, is_visible: Callable[[str], bool]) -> None:
        self._decoder = decoder
        self._is_visible = is_visible
        self._unknown: set[bytes] = set()
        """The prefixes whose schemas the current job has missed."""
        self._outage = ""

    def field(self, record: StoredRecord, name: str) -> Decoded | None:
        """Decode the record's "key" or "value", or return None if that is not framed. Call it only within `run`."""
        data = record.key if name == "key" else record.value
        if data is None or not (prefix := prefix_of(data, record.headers, name)):
            return None
        try:
            text = msgspec.json.encode(self._decoder.decode(data, record.headers, name, _MAX_DECODED_BYTES))
        except NotRegistered as error:
            self._unknown.add(prefix)
            lag = f"schema {schema_name(prefix)} is not known yet: {self._outage}"
            return Decoded(schema_id(prefix), error=lag if self._outage else error.message)
        except FlyqError as error:
            return Decoded(schema_id(prefix), error=error.message)
        except RecursionError:
            return Decoded(schema_id(prefix), error="the data is nested too deeply")
        return Decoded(schema_id(prefix) or next((it.id for it in self._decoder.uses(prefix)), None), text)

    async def run(self, work: Callable[[], _T]) -> _T:
        """Like `budget.run`, but if `work` has missed a schema, catch up with the registry and run it again."""
        self._unknown.clear()
        result = await budget.run(None, work)
        if not self._unknown or self._outage:
            return result
        self._outage = await self._decoder.catch_up()
        if self._outage or any(map(self._decoder.uses, self._unknown)):
            return await budget.run(None, work)
        return result

    def name_schemas(self, records: Iterable[dict[str, Any]], topic: str) -> None:
        """Add each schema's type, and a subject and version that the client may describe.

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

        uses = self._decoder.registry.state.uses(number)
        for use in sorted(uses, key=rank):
            if self._is_visible(use.subject):
                return {"type": use.schema_type, "subject": use.subject, "version": use.version}
        return {"type": uses[-1].schema_type} if uses else {}


async def run_decoding(decoding: Decoding | None, work: Callable[[], _T]) -> _T:
    """Run `work` in a thread, within the memory budget for decompression."""
    return await (budget.run(None, work) if decoding is None else decoding.run(work))
