"""The registry's requests that the commands use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.model.errors import NotRegistered
from flyq.schema.definition import Compatibility, Definition, Reference, SchemaType

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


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

    def __init__(self, client: AdminClient) -> None:
        from flyq.client.schemas.registry import registry_of, subject_path

        self._request, self._path = registry_of(client._require_open_cluster()).request, subject_path

    async def latest_versions(self, prefix: str = "", *, deleted: bool = False) -> list[Registered]:
        """Return the latest version of each subject that starts with `prefix`."""
        params = {"subjectPrefix": prefix, "latestOnly": "true", **_flag("deleted", deleted)}
        return msgspec.convert(await self._request("GET", "/schemas", params=params), list[Registered])

    async def numbers(self, subject: str, *, deleted: bool = False) -> list[int]:
        """Return a subject's version numbers, which are none for an unknown subject."""
        try:
            found = await self._request("GET", f"{self._path(subject)}/versions", params=_flag("deleted", deleted))
        except NotRegistered:
            return []
        return msgspec.convert(found, list[int])

    async def next_number(self, subject: str) -> int:
        """Return the number that a new version would get."""
        return max(await self.numbers(subject, deleted=True), default=0) + 1

    async def version(self, subject: str, number: int | None = None, *, deleted: bool = False) -> Registered:
        """Return a version, by default the latest."""
        path = f"{self._path(subject)}/versions/{number or 'latest'}"
        return msgspec.convert(await self._request("GET", path, params=_flag("deleted", deleted)), Registered)

    async def with_id(self, schema_id: int) -> Registered:
        """Return a version that has this id, preferably one that is not deleted."""
        for deleted in (False, True):
            for use in await self._request(
                "GET", f"/schemas/ids/{schema_id}/versions", params=_flag("deleted", deleted)
            ):
                return await self.version(use["subject"], use["version"], deleted=deleted)
        raise NotRegistered(f"no subject that you may describe has the schema with id {schema_id}")

    async def find(self, subject: str, schema: Definition, references: Sequence[Reference]) -> Registered | None:
        """Return the version that has this schema, however it is formatted."""
        try:
            return msgspec.convert(
                await self._request("POST", self._path(subject), _body(schema, references)), Registered
            )
        except NotRegistered:
            return None

    async def problems(self, subject: str, schema: Definition, references: Sequence[Reference]) -> list[str]:
        """Return why a schema cannot be the subject's next version."""
        path = f"/compatibility{self._path(subject)}/versions"
        verdict = await self._request("POST", path, _body(schema, references), {"verbose": "true"})
        return [] if verdict["is_compatible"] else verdict["messages"]

    async def register(self, subject: str, schema: Definition, references: Sequence[Reference]) -> Registered:
        """Add a version, unless the subject has the schema."""
        path = f"{self._path(subject)}/versions"
        return msgspec.convert(await self._request("POST", path, _body(schema, references)), Registered)

    async def delete(self, subject: str, number: int | None, *, permanent: bool) -> None:
        """Delete a version or the whole subject. Only what is already deleted can be deleted permanently."""
        path = self._path(subject) + (f"/versions/{number}" if number else "")
        await self._request("DELETE", path, params=_flag("permanent", permanent))

    async def level(self, subject: str | None) -> Compatibility:
        """Return the compatibility level that applies to a subject, or the registry's default."""
        config = await self._request("GET", self._config_path(subject), params={"defaultToGlobal": "true"})
        return Compatibility(config["compatibilityLevel"])

    async def set_level(self, subject: str | None, level: Compatibility) -> None:
        await self._request("PUT", self._config_path(subject), {"compatibility": level})

    async def is_writable(self) -> bool:
        """Return whether FlyQ's registry, and not an external one, writes the schemas."""
        return bool((await self._request("GET", "/owner"))["owner"] != "external")

    def _config_path(self, subject: str | None) -> str:
        return "/config" if subject is None else "/config" + self._path(subject).removeprefix("/subjects")


def _flag(name: str, is_set: bool) -> dict[str, str]:
    return {name: "true"} if is_set else {}


def _body(schema: Definition, references: Sequence[Reference]) -> dict[str, Any]:
    return {"schema": schema.text, "schemaType": schema.type, "references": references}
