"""A command's `writing.Catalog`. It imports a schema's library only when a record needs it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, TypeVar
from uuid import UUID

import msgspec

from flyq.client.decoder_outages import NO_REGISTRY
from flyq.client.schemas.registry import registry_of
from flyq.client.serialization import schemas_of
from flyq.model.errors import InvalidSchema, NotRegistered, RegistryUnavailable
from flyq.model.messages.registry import DescribeSchemasRequest, Query
from flyq.registry.copies import fingerprint, json_payload
from flyq.registry.records import Version
from flyq.registry.writing import Schema, Subject
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.schema.payloads.base import Payloads

_T = TypeVar("_T")


class _Unfetched(Exception):
    def __init__(self, fetch: Callable[[], Awaitable[None]]) -> None:
        self.fetch = fetch


class TopicSchemas:
    """Call the methods of `Catalog` only within `run`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._schemas: dict[bytes, Schema | None] = {}
        self._has_all = False
        self._payloads: dict[tuple[int, str], Payloads] = {}

    async def subject(self, topic: str, field: str) -> Subject:
        """Return the subject of a topic's "key" or "value". Raises `RegistryUnavailable` if that cannot be known."""
        name = f"{topic}-{field}"
        try:
            versions = await self._versions(name)
        except RegistryUnavailable as error:
            problem = f"it is unknown whether {topic} has a schema, because {error.message}"
            raise RegistryUnavailable(f"{problem}; to use none, pass --key-codec raw and --value-codec raw") from None
        return Subject.of(name, (version for version in versions if version.subject == name))

    async def _versions(self, prefix: str) -> list[Version]:
        query = DescribeSchemasRequest(Query.SCHEMAS, prefix=prefix, deleted=True, may_lag=True)
        try:
            found = await registry_of(self._cluster).request(query)
        except RegistryUnavailable as error:
            if NO_REGISTRY in error.details:
                return []
            raise
        return msgspec.convert(found, list[Version])

    async def run(self, work: Callable[[], _T]) -> _T:
        """Call `work`, and repeat it whenever it has needed something that had to be fetched."""
        while True:
            try:
                return work()
            except _Unfetched as unfetched:
                fetch = unfetched.fetch
            await fetch()

    def schema(self, prefix: bytes) -> Schema | None:
        if prefix not in self._schemas:
            raise _Unfetched(partial(self._fetch, prefix))
        return self._schemas[prefix]

    async def _fetch(self, prefix: bytes) -> None:
        try:
            definition = await schemas_of(self._cluster).definition(prefix)
        except NotRegistered:
            self._schemas[prefix] = None
            return
        if (schema_id := framing.schema_id(prefix)) is None:  # the response for a GUID has no id
            ids = (it.id for it in await self._versions("") if it.guid() == str(UUID(bytes=prefix[1:])))
            schema_id = next(ids, None)
        self._schemas[prefix] = None if schema_id is None else Schema(schema_id, definition)

    def with_fingerprint(self, wanted: str) -> Schema | None:
        found = next((it for it in self._schemas.values() if it and fingerprint(it.definition) == wanted), None)
        if found is None and not self._has_all:
            raise _Unfetched(self._fetch_all)
        return found

    async def _fetch_all(self) -> None:
        for version in await self._versions(""):
            prefix = framing.prefix(version.id)
            if not version.references:
                self._schemas.setdefault(prefix, Schema(version.id, Definition(version.schema_type, version.schema)))
            elif prefix not in self._schemas:
                with suppress(InvalidSchema):
                    await self._fetch(prefix)
        self._has_all = True

    def to_json(self, schema: Schema, data: bytes) -> bytes:
        if schema.definition.type is SchemaType.JSON:
            return json_payload(data)
        return self.payloads(schema).to_json_text(data)

    def from_json(self, schema: Schema, text: bytes, message: str) -> bytes:
        return self.payloads(schema, message).from_json_text(text)

    def payloads(self, schema: Schema, message: str = "") -> Payloads:
        if (payloads := self._payloads.get((schema.id, message))) is None:
            raise _Unfetched(partial(self._load, schema, message))
        return payloads

    async def _load(self, schema: Schema, message: str) -> None:
        from flyq.schema.payloads.loading import load

        payloads = await asyncio.to_thread(load, schema.definition)
        if message:
            payloads = payloads.of_message(message)  # type: ignore[attr-defined]
        self._payloads[schema.id, message] = payloads
