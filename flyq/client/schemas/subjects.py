"""The registry's requests that the commands use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from flyq.model.errors import NotRegistered
from flyq.model.messages.registry import (
    LATEST,
    Alteration,
    AlterSchemasRequest,
    DescribeSchemasRequest,
    Query,
    RegisterSchemaRequest,
)
from flyq.schema.definition import Compatibility, Definition, Reference, SchemaType

if TYPE_CHECKING:
    from flyq.client.cluster.client_like import ClientLike


class Registered(msgspec.Struct, frozen=True):
    """A version of a subject."""

    subject: str
    version: int
    id: int
    schema: str
    type: SchemaType = msgspec.field(default=SchemaType.AVRO, name="schemaType")
    references: tuple[Reference, ...] = ()
    deleted: bool = False


class Subjects:
    """The registry of a client's brokers. Its methods raise the errors of `Registry.request`."""

    def __init__(self, client: ClientLike) -> None:
        from flyq.client.schemas.registry import registry_of, schema_body

        self._request, self._body = registry_of(client._require_open_cluster()).request, schema_body

    async def latest_versions(self, prefix: str = "", *, deleted: bool = False) -> list[Registered]:
        """Return the latest version of each subject that starts with `prefix`."""
        query = DescribeSchemasRequest(Query.SCHEMAS, prefix=prefix, deleted=deleted, latest_only=True)
        return msgspec.convert(await self._request(query), list[Registered])

    async def numbers(self, subject: str, *, deleted: bool = False) -> list[int]:
        """Return a subject's version numbers, which are none for an unknown subject."""
        try:
            found = await self._request(DescribeSchemasRequest(Query.VERSIONS, subject, deleted=deleted))
        except NotRegistered:
            return []
        return msgspec.convert(found, list[int])

    async def next_number(self, subject: str) -> int:
        """Return the number that a new version would get."""
        return max(await self.numbers(subject, deleted=True), default=0) + 1

    async def version(self, subject: str, number: int | None = None, *, deleted: bool = False) -> Registered:
        """Return a version, by default the latest."""
        query = DescribeSchemasRequest(Query.VERSION, subject, number or LATEST, deleted=deleted)
        return msgspec.convert(await self._request(query), Registered)

    async def with_id(self, schema_id: int) -> Registered:
        """Return a version that has this id, preferably one that is not deleted."""
        for deleted in (False, True):
            for use in await self._request(DescribeSchemasRequest(Query.USES, schema_id=schema_id, deleted=deleted)):
                return await self.version(use["subject"], use["version"], deleted=deleted)
        raise NotRegistered(f"no subject that you may describe has the schema with id {schema_id}")

    async def find(self, subject: str, schema: Definition, references: Sequence[Reference]) -> Registered | None:
        """Return the version that has this schema, however it is formatted."""
        try:
            found = await self._request(DescribeSchemasRequest(Query.LOOKUP, subject), self._body(schema, references))
        except NotRegistered:
            return None
        return msgspec.convert(found, Registered)

    async def problems(self, subject: str, schema: Definition, references: Sequence[Reference]) -> list[str]:
        """Return why a schema cannot be the subject's next version."""
        query = DescribeSchemasRequest(Query.COMPATIBILITY, subject)
        verdict = await self._request(query, self._body(schema, references))
        return [] if verdict["is_compatible"] else verdict["messages"]

    async def register(self, subject: str, schema: Definition, references: Sequence[Reference]) -> Registered:
        """Add a version, unless the subject has the schema."""
        added = await self._request(RegisterSchemaRequest(subject), self._body(schema, references))
        return msgspec.convert(added, Registered)

    async def delete(self, subject: str, number: int | None, *, permanent: bool) -> None:
        """Delete a version or the whole subject. Only what is already deleted can be deleted permanently."""
        await self._request(AlterSchemasRequest(Alteration.DELETE, subject, number or None, permanent))

    async def level(self, subject: str | None) -> Compatibility:
        """Return the compatibility level that applies to a subject, or the registry's default."""
        config = await self._request(DescribeSchemasRequest(Query.CONFIG, subject, inherited=True))
        return Compatibility(config["compatibilityLevel"])

    async def set_level(self, subject: str | None, level: Compatibility) -> None:
        setting = msgspec.json.encode({"compatibility": level}).decode()
        await self._request(AlterSchemasRequest(Alteration.SET_CONFIG, subject, setting=setting))

    async def is_writable(self) -> bool:
        """Return whether FlyQ's registry, and not an external one, writes the schemas."""
        return bool((await self._request(DescribeSchemasRequest(Query.OWNER)))["owner"] != "external")
