"""Fetches and remembers the schemas of one registry."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from math import inf
from os import getpid
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from flyq.client.cluster.cluster import Cluster
from flyq.client.decoder_outages import SchemaUnavailable
from flyq.client.events import log
from flyq.client.schemas.registry import Registered, Registry, registry_of
from flyq.host.clock import boot_time
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.host.concurrency.threads import ModuleLock, new_event_loop
from flyq.model.errors import (
    AuthenticationFailed,
    ClientClosed,
    FlyqError,
    InvalidSchema,
    NotRegistered,
    RegistryUnavailable,
)
from flyq.model.limits import MAX_SCHEMA_IMPORTS
from flyq.schema.definition import Definition, Reference, SchemaType
from flyq.schema.framing import PREFIX_SIZE
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.loading import json_reader, load

T = TypeVar("T")

MAX_CACHED = 1_000
_FAILURE_SECONDS = 1.0
"""How long a failed lookup is reported again, instead of being repeated."""
_REFUSED_LOGIN_SECONDS = 15.0
"""Longer, because repeated wrong passwords lock out other clients."""
_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.005, 0.5
_WARNING_SECONDS = 10.0

_lock = ModuleLock()


class Schema(NamedTuple):
    type: SchemaType
    payloads: Payloads


@dataclass(slots=True)
class _Lookup:
    future: Future[Any]
    started: float
    pid: int
    expires: float = inf
    """For a failure. Its time starts when a reader first sees it, so a reader that rarely polls sees it too."""


class SchemaCache:
    """Any thread may use it.

    Attributes:
        ids: The ids of the schemas that were registered or found, by subject, definition and `OwnSchema.is_nested`.
    """

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self._lookups: dict[Hashable, _Lookup] = {}
        self.ids: dict[tuple[str, Definition, bool], int] = {}
        self._warned_at = -inf

    def get(self, prefix: bytes) -> Schema:
        """Return the schema that a record's prefix names, without waiting. A JSON Schema validates nothing.

        Raises:
            NotRegistered: The registry does not have it.
            InvalidSchema: It cannot be parsed, which no waiting changes.
            SchemaUnavailable: A thread is looking it up, or has failed to.
        """
        found = self.result(prefix, _name(prefix), lambda: self._fetch(prefix))
        if isinstance(found, str):
            raise InvalidSchema(f"{_name(prefix)} cannot be used: {found}")
        return found

    def result(self, key: Hashable, name: str, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `fetch`, which runs once for a `key`. Raises `NotRegistered` or `SchemaUnavailable`."""
        now = boot_time()
        with _lock.get():
            lookup = self._lookups.get(key)
            if lookup is None or now >= lookup.expires or (lookup.pid != getpid() and not lookup.future.done()):
                if len(self._lookups) >= MAX_CACHED:
                    del self._lookups[next(iter(self._lookups))]
                lookup = self._lookups[key] = _Lookup(in_own_loop(fetch), now, getpid())
        if not lookup.future.done():
            seconds = min(max((now - lookup.started) / 4, _MIN_POLL_SECONDS), _MAX_POLL_SECONDS)
            raise SchemaUnavailable(f"{name} is being fetched", seconds, None)
        if (error := lookup.future.exception()) is None:
            found: T = lookup.future.result()
            return found
        seconds = _REFUSED_LOGIN_SECONDS if isinstance(error, AuthenticationFailed) else _FAILURE_SECONDS
        lookup.expires = min(lookup.expires, now + seconds)
        if isinstance(error, NotRegistered):
            raise NotRegistered(f"the registry has no {name}", error.details)
        message = f"{name} cannot be fetched: {error}"
        if isinstance(error, RegistryUnavailable) and now - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = now
            log.warning("%s", message)
        raise SchemaUnavailable(message, _FAILURE_SECONDS, error)

    async def _fetch(self, prefix: bytes) -> Schema | str:
        """Return the schema, or why it cannot be parsed. Readers retry by themselves, within their own limits."""
        found = await self._registered(prefix, retry=False)
        if found.type is SchemaType.JSON:
            return Schema(found.type, json_reader(found.schema))
        definition = await self._definition(found, retry=False)
        try:
            return Schema(found.type, load(definition))
        except InvalidSchema as error:
            return error.message
        except RecursionError:
            return "its types are nested too deeply"

    async def definition(self, prefix: bytes) -> Definition:
        """Fetch the schema that a record's prefix names. Raises the errors of `Registry.request`."""
        return await self._definition(await self._registered(prefix, retry=True), retry=True)

    async def _registered(self, prefix: bytes, *, retry: bool) -> Registered:
        name = int.from_bytes(prefix) if len(prefix) == PREFIX_SIZE else UUID(bytes=prefix[1:])
        return await self.registry.schema(name, retry=retry)

    async def latest(self, subject: str) -> tuple[int, Schema]:
        """Return the id and schema of a subject's latest version. Raises the errors of `Registry.request`."""
        try:
            found = await self.registry.version(subject)
        except NotRegistered as error:
            advice = f"register one with: flyq admin schemas register {subject} FILE"
            raise NotRegistered(f"subject {subject} has no schema; {advice}", error.details) from None
        if found.id <= 0:
            raise RegistryUnavailable(f"the registry's response for subject {subject} has no id")
        return found.id, Schema(found.type, await in_own_thread(load, await self._definition(found, retry=True)))

    async def _definition(self, found: Registered, *, retry: bool) -> Definition:
        imports: dict[str, str] = {}
        seen: set[Reference] = set()

        async def add(importer: Registered) -> None:
            for reference in importer.references or ():
                if reference not in seen and len(seen) <= MAX_SCHEMA_IMPORTS:
                    seen.add(reference)
                    imported = await self.registry.version(
                        reference.subject, reference.version, deleted=True, retry=retry
                    )
                    await add(imported)
                    imports.setdefault(reference.name, imported.schema)

        try:
            await add(found)
        except NotRegistered as error:  # the record's own id is known, so the record is not to blame
            raise InvalidSchema(f"a schema that it refers to is missing: {error.message}") from None
        return Definition(found.type, found.schema, tuple(imports.items()))


def cache_of(cluster: Cluster) -> SchemaCache:
    """Return the cache of a client's own registry."""
    if cluster.schemas is None:
        cluster.schemas = SchemaCache(registry_of(cluster))
    cache: SchemaCache = cluster.schemas
    return cache


def in_own_loop(work: Callable[[], Coroutine[Any, Any, T]]) -> Future[T]:
    """Run a coroutine in a new thread, because the caller may have no event loop, or one that is not running."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            with closing(new_event_loop()) as loop:
                future.set_result(loop.run_until_complete(work()))
        except asyncio.CancelledError:
            future.set_exception(ClientClosed())
        except Exception as error:
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="flyq-schema", daemon=True).start()
    except RuntimeError as error:
        future.set_exception(FlyqError(f"no thread can be started: {error}"))
    return future


def _name(prefix: bytes) -> str:
    return f"schema {int.from_bytes(prefix) if len(prefix) == PREFIX_SIZE else UUID(bytes=prefix[1:])}"
