"""Applies an application's serializers and deserializers.

A key or value of None is never passed to them, so a tombstone stays a tombstone.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from flyq.client.arguments import check_records, wrong_type
from flyq.client.decoder_outages import outage_delay, unavailable_schema
from flyq.client.deferred import Deferred
from flyq.client.records import AnyRecord, ConsumerRecord
from flyq.client.refusals import for_destination
from flyq.codecs import Codec, SchemaCodec
from flyq.host.clock import boot_time
from flyq.model.errors import (
    DeliveryTimeout,
    InvalidRecord,
    NotAuthorized,
    NotRegistered,
    RegistryRefused,
    RegistryUnavailable,
    UndecodableRecord,
    UsageError,
)
from flyq.model.names import check_topic_name
from flyq.records.message import HeadersLike, Message
from flyq.schema.framing import header_prefix

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.client.schemas.binding import SchemaReader, SchemaWriter
    from flyq.client.schemas.cache import SchemaCache

T = TypeVar("T")
Serializer: TypeAlias = Codec[T] | SchemaCodec[T] | Callable[[T], bytes]
Deserializer: TypeAlias = Codec[T] | SchemaCodec[T] | Callable[[bytes], T]
Record: TypeAlias = tuple[str, Any, Any, HeadersLike | None, int | None, int | datetime | None]
"""The arguments of a send: topic, value, key, headers, partition and timestamp."""
Prepare: TypeAlias = Callable[[Sequence[Any]], Sequence[Any]]
"""Turns the argument of `send_many` into serialized records. The writer calls it, so an error fails a transaction."""
Access: TypeAlias = "Callable[[], SchemaCache] | None"
"""Gives a schema codec its client's registry."""
Wait: TypeAlias = Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
"""Runs a coroutine function in some event loop, and blocks until it has ended."""

_MAX_CAUSE_LENGTH = 500  # limits error messages, because a codec's exception may quote the whole value
MISUSED_CODEC = {"api": "codecs"}
"""The details of a `UsageError` that every record would get."""
_REGISTRY_RETRY_SECONDS = 0.5
_ASYNC_ADVICE = "; for a schema registry, use flyq.codecs.schema(), which does not block"


def _resolve_function(name: str, codec_or_function: Any, method: str) -> Callable[[Any], Any] | None:
    function: Callable[[Any], Any] | None = (
        getattr(codec_or_function, method) if isinstance(codec_or_function, Codec) else codec_or_function
    )
    if function is not None and not callable(function):
        raise wrong_type(name, "a codec or a function", function)
    if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
        raise UsageError(f"{name} must be a plain function, not a coroutine function{_ASYNC_ADVICE}")
    # Detect a factory function of `flyq.codecs` that was passed without being called.
    if (
        inspect.isfunction(codec_or_function)
        and codec_or_function.__module__ == Codec.__module__
        and "." not in codec_or_function.__qualname__
    ):
        raise UsageError(f"{name} must be a codec; write codecs.{codec_or_function.__name__}() with parentheses")
    return function


def _cause(error: Exception) -> str:
    try:
        return f"{type(error).__name__}: {error}"[:_MAX_CAUSE_LENGTH]
    except Exception:  # the exception's __str__ failed
        return type(error).__name__


def _refuse_awaitable(name: str, result: Any) -> None:
    """Only its result shows that a callable such as confluent-kafka's `AsyncAvroDeserializer` is asynchronous."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        message = f"{name} must be a plain function, but it returned a {type(result).__name__}{_ASYNC_ADVICE}"
        raise UsageError(message, dict(MISUSED_CODEC))


def _serializer(name: str, codec_or_function: Serializer[Any] | None) -> Callable[[str, Any], Any]:
    function = _resolve_function(name, codec_or_function, "encode")

    def serialize(topic: str, value: Any) -> Any:
        if value is None or function is None:
            return value
        try:
            data = function(value)
        except Exception as error:
            raise InvalidRecord(f"{name} failed: {_cause(error)}") from error
        if type(data) is bytes:
            return data
        if not isinstance(data, bytes | bytearray | memoryview):
            _refuse_awaitable(name, data)
            raise InvalidRecord(f"{name} must return bytes, not {type(data).__name__}")
        return bytes(data)

    return serialize


def _schema_serializer(name: str, writer: SchemaWriter, wait: Wait | None) -> Callable[[str, Any], Any]:
    encode, topics = writer.encode, writer.topics

    def serialize(topic: str, value: Any) -> bytes | Deferred | None:
        if value is None:
            return None
        if (prepared := topics.get(topic) if type(topic) is str else None) is None:
            topic = _topic_name(topic)
            if wait is not None and topic not in topics:
                try:
                    wait(partial(writer.prepare, topic))
                except (NotAuthorized, NotRegistered, RegistryRefused) as error:
                    raise for_destination(error, topic) from None
        try:
            return encode(topic, value) if prepared is None else prepared[0] + prepared[1](value)
        except Exception as error:
            raise InvalidRecord(f"{name} failed: {_cause(error)}") from error

    return serialize


def _topic_name(topic: str) -> str:
    check_topic_name(topic)
    return str.__str__(topic)  # the value of an enum, not its name


def schemas_of(cluster: Cluster) -> SchemaCache:
    """The `Access` to a client's own registry."""
    from flyq.client.schemas.cache import cache_of

    return cache_of(cluster)


def wait_in_own_loop(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """The `Wait` for a thread without a client's event loop."""
    from flyq.client.schemas.cache import in_own_loop

    in_own_loop(work).result()


def as_sequence(records: Iterable[Any]) -> Sequence[Any]:
    """The `Prepare` function for records that need no serializer."""
    if isinstance(records, (list, tuple)):
        return records
    check_records(records)
    return list(records)


class RecordSerializer:
    """Holds the functions `key` and `value`. They take a topic and an object, and return bytes or None.

    They raise `InvalidRecord`. A schema codec needs a request for each new topic. With `wait`, the functions block for
    it, and raise its errors. Otherwise they return a `Deferred` until `prepare` has finished for that topic.
    """

    def __init__(
        self,
        key: Serializer[Any] | None,
        value: Serializer[Any] | None,
        access: Access = None,
        wait: Wait | None = None,
    ) -> None:
        self.schema_writers: list[SchemaWriter] = []
        self.key = self._function("key", key, access, wait)
        self.value = self._function("value", value, access, wait)
        self._has_typed_values = value is not None

    def _function(self, field: str, codec: Any, access: Access, wait: Wait | None) -> Callable[[str, Any], Any]:
        if not isinstance(codec, SchemaCodec):
            return _serializer(f"{field}_serializer", codec)
        from flyq.client.schemas.binding import SchemaWriter

        self.schema_writers.append(writer := SchemaWriter(codec, field, access))
        return _schema_serializer(f"{field}_serializer", writer, wait)

    @classmethod
    def of(
        cls, key: Serializer[Any] | None, value: Serializer[Any] | None, access: Access = None, wait: Wait | None = None
    ) -> RecordSerializer | None:
        """Return a `RecordSerializer`, or None if there is neither a key nor a value serializer."""
        return None if key is None and value is None else cls(key, value, access, wait)

    def is_prepared(self, topic: str) -> bool:
        return all(topic in writer.topics for writer in self.schema_writers)

    async def prepare_once(self, topic: str) -> None:
        """Register or find the topic's schemas. Raises the registry's errors."""
        for writer in self.schema_writers:
            await writer.prepare(_topic_name(topic))

    async def prepare(self, topic: str, seconds: float) -> None:
        """Like `prepare_once`, but wait out an outage. Raises `DeliveryTimeout` after `seconds`."""
        cause = ""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self.is_prepared(topic):
                    try:
                        await self.prepare_once(topic)
                    except RegistryUnavailable as error:
                        cause = error.message
                        await asyncio.sleep(_REGISTRY_RETRY_SECONDS)
                return
        cause = next((each.last_failure for each in self.schema_writers if each.last_failure), cause or "no response")
        raise DeliveryTimeout(
            f"the schema registry gave no id for topic {topic} within {seconds:g} s, so nothing was written: {cause}",
            {"outcome": "not written", "attempts": 0},
        )

    def serialize(self, record: Record) -> Record:
        topic, value, key, headers, partition, timestamp = record
        key = self.key(topic, key)
        return topic, self.value(topic, value), key, headers, partition, timestamp

    def serialize_many(self, topic: str, records: Iterable[Any]) -> list[Any]:
        """Serialize the records of `Producer.send_many`. A record that fails is replaced by its error."""
        if isinstance(records, Mapping):  # iterating would send its keys and drop its values
            raise wrong_type("records", "a list of values or of (key, value) pairs", records)
        check_records(records)
        return [self._serialize_record(topic, record) for record in records]

    def _serialize_record(self, topic: str, record: Any) -> Any:
        try:
            if isinstance(record, Message):
                value = self.value(topic, record.value)
                return Message(value, self.key(topic, record.key), record.headers, record.timestamp)
            # With a value serializer, a named tuple is a value, not a (key, value) pair.
            is_tuple = type(record) is tuple if self._has_typed_values else isinstance(record, tuple)
            if is_tuple and len(record) in (2, 3):
                return (self.key(topic, record[0]), self.value(topic, record[1]), *record[2:])
            return self.value(topic, record)
        except InvalidRecord as error:
            return error


def preparing(serializer: RecordSerializer | None, topic: str) -> Prepare:
    return as_sequence if serializer is None else partial(serializer.serialize_many, topic)


class RecordDeserializer:
    """Creates copies of records with deserialized keys and values."""

    def __init__(self, key: Deserializer[Any] | None, value: Deserializer[Any] | None, access: Access = None) -> None:
        self.schema_readers: dict[str, SchemaReader] = {}
        self._key = self._function("key", key, access)
        self._value = self._function("value", value, access)
        self._key_reader, self._value_reader = self.schema_readers.get("key"), self.schema_readers.get("value")
        # The types of the latest results, which were not awaitable.
        self._key_type: type = type(None)
        self._value_type: type = type(None)

    def _function(self, field: str, codec: Any, access: Access) -> Callable[[bytes], Any] | None:
        if not isinstance(codec, SchemaCodec):
            return _resolve_function(f"{field}_deserializer", codec, "decode")
        from flyq.client.schemas.binding import SchemaReader

        self.schema_readers[field] = SchemaReader(codec, field, access)
        return None

    @classmethod
    def of(
        cls, key: Deserializer[Any] | None, value: Deserializer[Any] | None, access: Access = None
    ) -> RecordDeserializer | None:
        """Return a `RecordDeserializer`, or None if there is neither a key nor a value deserializer."""
        return None if key is None and value is None else cls(key, value, access)

    def deserialize(self, raw: ConsumerRecord) -> AnyRecord:
        """Return a copy of the record with its key and value deserialized. Raises `UndecodableRecord`.

        A schema codec does not wait for its registry, so callers must look for `unavailable_schema` in that error.
        """
        field, key, value = "key", raw.key, raw.value
        if self.schema_readers and raw.headers:
            key, value = self._with_header_prefix(raw, "key"), self._with_header_prefix(raw, "value")
        unrelated = sys.exception()
        try:
            if key is not None and self._key is not None:
                key = self._key(key)
            elif key is not None and self._key_reader is not None:
                key = self._key_reader.decode(raw.topic, key)
            field = "value"
            if value is not None and self._value is not None:
                value = self._value(value)
            elif value is not None and self._value_reader is not None:
                value = self._value_reader.decode(raw.topic, value)
        except Exception as cause:
            error = UndecodableRecord(
                f"cannot decode the {field} at topic {raw.topic}, partition {raw.partition}, offset {raw.offset}: "
                + _cause(cause),
                {"topic": raw.topic, "partition": raw.partition, "offset": raw.offset, "field": field},
            )
            error.record, error.retry_after = raw, outage_delay(cause, unrelated)
            raise error from cause
        if type(value) is not self._value_type or type(key) is not self._key_type:
            _refuse_awaitable("value_deserializer", value)
            _refuse_awaitable("key_deserializer", key)
            self._key_type, self._value_type = type(key), type(value)
        return ConsumerRecord(
            raw.topic, raw.partition, raw.offset, raw.timestamp, key, value, raw.headers, raw.leader_epoch
        )

    def _with_header_prefix(self, raw: ConsumerRecord, field: str) -> Any:
        data = getattr(raw, field)
        return data if data is None or field not in self.schema_readers else header_prefix(raw.headers, field) + data

    async def deserialize_waiting(self, raw: ConsumerRecord, outage_seconds: float) -> AnyRecord:
        """Like `deserialize`, but wait for a schema's lookup, and for `outage_seconds` if the registry is down."""
        deadline = boot_time() + outage_seconds
        while True:
            try:
                return self.deserialize(raw)
            except UndecodableRecord as error:
                cause = unavailable_schema(error)
                if cause is None or cause.is_absent or not cause.is_transient:
                    raise
                if not cause.is_pending and boot_time() >= deadline:
                    raise
            await asyncio.sleep(cause.seconds)

    async def until_error_waiting(
        self, records: Sequence[ConsumerRecord], outage_seconds: float
    ) -> tuple[list[AnyRecord], UndecodableRecord | None]:
        """Like `until_error`, with the waits of `deserialize_waiting`."""
        typed, failure = self.until_error(records)
        while failure is not None and unavailable_schema(failure) is not None:
            try:
                typed.append(await self.deserialize_waiting(failure.record, outage_seconds))
            except UndecodableRecord as error:
                return typed, error
            more, failure = self.until_error(records[len(typed) :])
            typed += more
        return typed, failure

    def until_error(self, records: Iterable[ConsumerRecord]) -> tuple[list[AnyRecord], UndecodableRecord | None]:
        """Deserialize records until one fails. Return the deserialized records, and the error or None."""
        typed: list[AnyRecord] = []
        try:
            for record in records:
                typed.append(self.deserialize(record))  # noqa: PERF401
        except UndecodableRecord as error:
            return typed, error
        return typed, None
