"""Reads and writes with a `SchemaCodec`, for one consumer or producer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from copy import deepcopy
from typing import Any

from flyq.client.deferred import Deferred
from flyq.client.schemas.cache import MAX_CACHED, SchemaCache
from flyq.client.schemas.registry import Registration, Registry
from flyq.client.schemas.topic_types import registered_types
from flyq.codecs import SchemaCodec
from flyq.model.errors import FlyqError, NotRegistered, RegistryRefused, RegistryUnavailable, SchemaMismatch, UsageError
from flyq.schema import framing
from flyq.schema.codec import OwnSchema
from flyq.schema.definition import Definition, Reference, SchemaType
from flyq.schema.derive import all_imports, descriptor_text, own_imports
from flyq.schema.framing import PREFIX_SIZE
from flyq.schema.model_classes import has_name
from flyq.schema.models import Decode, Encode
from flyq.schema.record_types import Names, is_readable
from flyq.schema.unions import other_type

Access = Callable[[], SchemaCache] | None


def _cache_finder(codec: SchemaCodec[Any], access: Access) -> Callable[[], SchemaCache]:
    """A client may connect only later, and again after a fork."""
    if codec._registry:
        if not codec._caches:
            from flyq.client.schemas.http_registry import HttpRegistry

            codec._caches.append(SchemaCache(HttpRegistry(codec._registry, codec._ssl)))
        return lambda: codec._caches[0]
    if access is None:
        raise UsageError("there is no client here whose registry the codec could use; pass registry= to codecs.schema")
    return access


@dataclasses.dataclass(slots=True)
class _Topic:
    """What a reader has met in a topic. Threads may share it, so `types` is replaced instead of changed."""

    decoders: dict[bytes, Decode] = dataclasses.field(default_factory=dict)
    types: frozenset[Names] = frozenset()


class SchemaReader:
    """Reads the "key" or "value" of records."""

    def __init__(self, codec: SchemaCodec[Any], field: str, access: Access) -> None:
        self._objects, self._subject, self._field = codec._objects, codec._subject, field
        self._cache = _cache_finder(codec, access)
        # A model supplies its own defaults, and its class name need not be that of the writer's record.
        own = codec._own
        self._own = own.payloads if isinstance(own, OwnSchema) and not own.is_derived else None
        self._has_avro_definition = (
            isinstance(own, OwnSchema) and not own.is_derived and own.definition.type is SchemaType.AVRO
        )
        self._topics: dict[str, _Topic] = {}

    def decode(self, topic: str, data: bytes) -> Any:
        """Never waits. Raises `SchemaUnavailable` if the record is not to blame."""
        if (known := self._topics.get(topic)) is None:
            if len(self._topics) >= MAX_CACHED:
                self._topics = {}
            known = self._topics[topic] = _Topic()
        decode = known.decoders.get(data[:PREFIX_SIZE])
        if decode is not None:
            return decode(data[PREFIX_SIZE:])
        size = framing.prefix_size(data)
        if len(data) < size or (size == PREFIX_SIZE and framing.schema_id(data) is None):
            raise SchemaMismatch("it does not begin with a schema id, so it was written without a schema")
        if (decode := known.decoders.get(prefix := data[:size])) is None:
            kind, payloads = self._cache().get(prefix)
            if payloads.type_names not in known.types or len(known.decoders) >= MAX_CACHED:
                # With a further type, the model may no longer read the earlier ones.
                known.types, known.decoders = known.types | {payloads.type_names}, {}
            self._check_type(topic, prefix, kind, payloads, known.types)
            decode = known.decoders[prefix] = self._objects.decoder(kind, payloads, self._own)
        return decode(data[size:])

    def _check_type(self, topic: str, prefix: bytes, kind: SchemaType, payloads: Any, seen: frozenset[Names]) -> None:
        model, own_names = self._objects.model, () if self._own is None else self._own.type_names
        written = payloads.type_names
        if model is None or not written or has_name(model, written) or written[0] in own_names:
            return
        if kind is SchemaType.AVRO and self._has_avro_definition:
            return  # Avro's own rules compare the names
        if kind is SchemaType.PROTOBUF and has_name(model, tuple(payloads.message_names)):
            return  # each payload names its message
        cache, subject = self._cache(), self._subject or f"{topic}-{self._field}"
        registered = cache.result(
            (prefix, topic, subject, model),
            f"the list of types of topic {topic}",
            lambda: registered_types(cache.registry, subject, topic, model),
        )
        if not is_readable(model, kind, written, {*seen, *registered}):
            raise SchemaMismatch(f"topic {topic} has several types, and {other_type(written[0], model)}")


class SchemaWriter:
    """Writes the "key" or "value" of records. A topic's schema is settled once, by `prepare`."""

    def __init__(self, codec: SchemaCodec[Any], field: str, access: Access) -> None:
        if isinstance(codec._own, UsageError):
            raise UsageError(codec._own.message)
        self._codec, self._field, self._own = codec, field, codec._own
        self._cache = _cache_finder(codec, access)
        self._encode: Encode | None = None
        if self._own is not None:
            self._encode = codec._objects.encoder(self._own.definition.type, self._own.payloads)
        self.topics: dict[str, tuple[bytes, Encode]] = codec._outbox_topics[field] if access is None else {}
        """The prefix and encoder of each prepared topic. An outbox has a writer for each record, so they share this."""

    @property
    def last_failure(self) -> str:
        return self._cache().registry.last_failure

    def encode(self, topic: str, value: Any) -> bytes | Deferred:
        if (prepared := self.topics.get(topic)) is not None:
            return prepared[0] + prepared[1](value)
        if self._encode is not None:
            payload = self._encode(value)
            return Deferred(PREFIX_SIZE + len(payload), lambda: self.topics[topic][0] + payload)
        value = deepcopy(value)  # the caller may change it before the schema arrives
        return Deferred(len(repr(value)), lambda: self.encode(topic, value))

    async def prepare(self, topic: str) -> None:
        """Register or find the topic's schema. Raises the errors of `Registry.request`."""
        if topic in self.topics:
            return
        cache, subject = self._cache(), self._codec._subject or f"{topic}-{self._field}"
        if self._own is None or self._encode is None:
            number, (kind, payloads) = await cache.latest(subject)
            self.topics.setdefault(topic, (framing.prefix(number), self._codec._objects.encoder(kind, payloads)))
            return
        if (key := (subject, self._own.definition, self._own.is_nested)) not in cache.ids:
            cache.ids[key] = await self._find_id(cache.registry, subject, self._own)
        self.topics[topic] = framing.prefix(cache.ids[key]), self._encode

    async def _find_id(self, registry: Registry, subject: str, own: OwnSchema) -> int:
        versions: dict[str, int] = {}

        def references(file: Any) -> list[Reference]:
            names = [] if file is None else [each.name for each in own_imports(file)]
            return [Reference(name, name, versions[name]) for name in names]

        for file in [] if own.file is None else all_imports(own.file):  # under their paths, as Confluent does
            imported = Definition(SchemaType.PROTOBUF, descriptor_text(file))
            versions[file.name] = (await self._settle(registry, file.name, imported, references(file))).version
        return (await self._settle(registry, subject, own.definition, references(own.file), own.is_nested)).id

    async def _settle(
        self,
        registry: Registry,
        subject: str,
        definition: Definition,
        references: list[Reference],
        is_nested: bool = False,
    ) -> Registration:
        """Look the schema up first, which needs no permission to register, and also gives its version."""
        try:
            try:
                found = await registry.look_up(subject, definition, references, is_nested=is_nested)
            except NotRegistered:
                if not self._codec._register:
                    raise
                await registry.register(subject, definition, references)
                found = await registry.look_up(subject, definition, references, is_nested=is_nested)
        except FlyqError as error:
            action = "registered" if self._codec._register else "found"
            message = f"the codec's schema cannot be {action} under subject {subject}: {error.message}"
            if isinstance(error, RegistryRefused) and isinstance(self._own, OwnSchema):
                message = "; ".join((message, *self._own.notes))
            raise type(error)(message, error.details) from None
        if not 0 < found.id <= framing.MAX_SCHEMA_ID:
            raise RegistryUnavailable(f"the registry's response has the id {found.id}, which no record can hold")
        return found
