"""Requests to a schema registry. Their bodies and responses are the JSON of Confluent's REST API.

A client's own brokers get them over the native protocol, which has its login and works without TLS.
`http_registry.py` sends them to a URL.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeAlias, TypeVar
from uuid import UUID

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.decoder_outages import NO_REGISTRY
from flyq.model.errors import FlyqError, RegistryUnavailable, UnknownApi, UnsupportedVersion, UsageError, may_be_written
from flyq.model.messages.registry import (
    LATEST,
    AlterSchemasRequest,
    DescribeSchemasRequest,
    Query,
    RegisterSchemaRequest,
    SchemasResponse,
)
from flyq.protocol.apis import ALTER_SCHEMAS, DESCRIBE_SCHEMAS, REGISTER_SCHEMA, Api
from flyq.schema.definition import Definition, Reference, SchemaType
from flyq.schema.formats.protobuf_maps import as_legacy

T = TypeVar("T")
Request: TypeAlias = DescribeSchemasRequest | RegisterSchemaRequest | AlterSchemasRequest

_APIS: dict[type, Api[Any, SchemasResponse]] = {
    DescribeSchemasRequest: DESCRIBE_SCHEMAS,
    RegisterSchemaRequest: REGISTER_SCHEMA,
    AlterSchemasRequest: ALTER_SCHEMAS,
}
_FIRST_PAUSE, _MAX_PAUSE = 0.05, 1.0
MAX_SERVERS_PER_TIMEOUT = 3
"""A server that hangs gets only its share of the timeout, which leaves time for others."""


class Registered(msgspec.Struct, rename={"type": "schemaType"}):
    """A response with a schema."""

    schema: str
    type: SchemaType = SchemaType.AVRO
    references: list[Reference] | None = None
    id: int = 0
    subject: str = ""


class Registration(msgspec.Struct):
    """Where a subject has a schema."""

    id: int
    version: int = 0


class Registry(ABC):
    """Any event loop may use it, and nothing has to close it. All methods raise the errors of `request`."""

    timeout: float
    last_failure = ""
    """The cause of the current outage, for a caller that gives up before `timeout`."""

    async def schema(self, name: int | UUID, *, retry: bool = True) -> Registered:
        """Return the schema with this id or GUID."""
        if isinstance(name, UUID):
            query = DescribeSchemasRequest(Query.SCHEMA, guid=str(name))
        else:
            query = DescribeSchemasRequest(Query.SCHEMA, schema_id=name)
        return parse_response(await self.request(query, retry=retry), Registered)

    async def version(
        self, subject: str, number: int = LATEST, *, deleted: bool = False, retry: bool = True
    ) -> Registered:
        query = DescribeSchemasRequest(Query.VERSION, subject, number, deleted=deleted)
        return parse_response(await self.request(query, retry=retry), Registered)

    async def versions(self, prefix: str, *, retry: bool = True) -> list[Registered]:
        """Return the versions of all subjects that start with `prefix`."""
        query = DescribeSchemasRequest(Query.SCHEMAS, prefix=prefix)
        return parse_response(await self.request(query, retry=retry), list[Registered])

    async def subjects(self, *, retry: bool = True) -> list[str]:
        return parse_response(await self.request(DescribeSchemasRequest(Query.SUBJECTS), retry=retry), list[str])

    async def look_up(
        self, subject: str, schema: Definition, references: Sequence[Reference], *, is_nested: bool
    ) -> Registration:
        """Find a writer's schema. A nested Protobuf message needs a version that numbers messages as its class does."""
        query = DescribeSchemasRequest(Query.LOOKUP, subject)
        if schema.type is SchemaType.PROTOBUF:
            query.exact, query.top_level = is_nested, not is_nested
        return parse_response(await self.request(query, schema_body(schema, references)), Registration)

    async def register(self, subject: str, schema: Definition, references: Sequence[Reference]) -> None:
        """Add a version, unless the subject has the schema."""
        await self.request(RegisterSchemaRequest(subject), schema_body(schema, references))

    async def request(self, request: Request, body: Any = None, *, retry: bool = True) -> Any:
        """Return the response's JSON. With `retry`, an outage is retried until `timeout`.

        Raises:
            RegistryUnavailable: The outcome is unknown.
            NotRegistered: The registry confirms that the subject, version, schema or setting does not exist.
            FlyqError: `AuthenticationFailed`, `NotAuthorized`, `InvalidSchema`, or else `RegistryRefused`. Like
                `NotRegistered`, they have the detail `error_code`.
        """
        return await self._ask_until(self.timeout if retry else 0, request, body)

    async def _ask_until(self, seconds: float, request: Request, body: Any) -> Any:
        loop, pause = asyncio.get_running_loop(), _FIRST_PAUSE
        deadline = loop.time() + seconds
        while True:
            try:
                result = await self._ask_each(request, body)
            except RegistryUnavailable as error:
                self.last_failure = error.message
                if NO_REGISTRY in error.details or loop.time() + pause >= deadline:
                    message = f"the schema registry is unavailable: {error.message}"
                    raise RegistryUnavailable(message, error.details) from None
            else:
                self.last_failure = ""
                return result
            await asyncio.sleep(pause)
            pause = min(2 * pause, _MAX_PAUSE)

    @abstractmethod
    async def _ask_each(self, request: Request, body: Any) -> Any:
        """Try the servers until one answers."""


def schema_body(schema: Definition, references: Sequence[Reference]) -> dict[str, Any]:
    body: dict[str, Any] = {"schema": schema.text, "references": references}
    return body if schema.type is SchemaType.AVRO else body | {"schemaType": schema.type}


def parse_response(response: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(response, kind)
    except msgspec.ValidationError as error:
        raise RegistryUnavailable(f"the registry's response is malformed: {error}") from None


def unavailable(failures: Mapping[str, FlyqError]) -> RegistryUnavailable:
    """Return the error for a request that has failed at each of these servers."""
    causes = [f"{name}: {error.message}" if name else error.message for name, error in failures.items()]
    is_absent = all(NO_REGISTRY in error.details for error in failures.values())
    return RegistryUnavailable("; ".join(causes[:MAX_SERVERS_PER_TIMEOUT]), {NO_REGISTRY: True} if is_absent else None)


class _ClusterRegistry(Registry):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.timeout = cluster.settings.request_timeout_ms / 1000

    async def _ask_each(self, request: Request, body: Any) -> Any:
        cluster = self._cluster

        async def ask_in_own_task() -> Any:
            cluster.check_open()
            return await cluster.spawn(_ask_brokers(cluster, request, body), "flyq-registry")

        if asyncio.get_running_loop() is cluster._loop:
            return await _ask_brokers(cluster, request, body)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(ask_in_own_task(), cluster._loop))


class ConnectingRegistry(Registry):
    """For a process without a client. Each request connects."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[Any]], timeout: float) -> None:
        self._connect, self.timeout = connect, timeout

    async def _ask_each(self, request: Request, body: Any) -> Any:
        try:
            async with self._connect() as client:
                return await _ask_brokers(client._require_open_cluster(), request, body)
        except FlyqError as error:
            if error.retriable and not isinstance(error, RegistryUnavailable):
                raise RegistryUnavailable(error.message) from None
            raise


def registry_of(cluster: Cluster) -> Registry:
    """Return the registry of a connected client, as in `registry_of(client._require_open_cluster())`."""
    return _ClusterRegistry(cluster)


async def _ask_brokers(cluster: Cluster, request: Request, body: Any) -> Any:
    api, payload = _APIS[type(request)], [] if body is None else [msgspec.json.encode(body)]
    count = max(1, min(len(cluster.cache.brokers), MAX_SERVERS_PER_TIMEOUT))
    seconds = cluster.settings.request_timeout_ms / 1000 / (count if api is DESCRIBE_SCHEMAS and body is None else 1)
    failures: dict[str, FlyqError] = {}
    tried: set[int] = set()
    for _ in range(count):
        name = ""
        try:
            connection = await cluster.any_connection(frozenset(tried))
            tried.add(connection.hello.broker_id)
            name = f"broker {connection.hello.broker_id}"
            _, answer = await cluster.request(connection, api, request, SchemasResponse, timeout=seconds, body=payload)
            document = msgspec.json.decode(answer)
            return _from_previous_release(document) if connection.hello.broker_version == "0.12.0" else document
        except (UnknownApi, UnsupportedVersion):
            failures[name] = RegistryUnavailable("its release has no schema registry", {NO_REGISTRY: True})
        except FlyqError as error:
            # A broker of 0.12.0 that lacks the extra says so in this way, which is no fault of the request.
            may_pass = error.retriable or (isinstance(error, UsageError) and error.message.startswith("on the broker"))
            # A repeated deletion would fail because the first one succeeded.
            if api is ALTER_SCHEMAS if may_be_written(error) else not may_pass:
                raise
            failures[name] = error
            if not name:
                break
    raise unavailable(failures)


def _from_previous_release(document: Any) -> Any:
    """Mark a Protobuf schema's numbering of messages, as later brokers do."""
    if isinstance(document, list):
        return list(map(_from_previous_release, document))
    if isinstance(document, dict) and document.get("schemaType") == "PROTOBUF":
        return document | {"schema": as_legacy(document["schema"])}
    return document
