"""Codecs for keys and values. Pass one as a serializer or deserializer."""

from __future__ import annotations

import io
from codecs import lookup
from collections.abc import Callable, Collection
from dataclasses import dataclass, is_dataclass
from functools import lru_cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, get_args, overload

import cbor2
import msgspec

from flyq.model.errors import UsageError
from flyq.records.codec_checks import check_round_trip, has_non_finite, pydantic_validator
from flyq.records.dropped_fields import DroppedFields
from flyq.records.scalars import plain_scalar

if TYPE_CHECKING:
    from os import PathLike
    from ssl import SSLContext

    from flyq.schema.codec import OwnSchema
    from flyq.schema.models import Plain

__all__ = ["Codec", "SchemaCodec", "cbor", "json", "schema", "text"]

T = TypeVar("T")

_MASKED_SECRET = b"**********"


@dataclass(frozen=True)
class Codec(Generic[T]):
    """A serializer and its deserializer.

    Attributes:
        encode: Converts an object to bytes.
        decode: Converts bytes to an object, or raises an exception.
    """

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


def text(encoding: str = "utf-8") -> Codec[str]:
    """Return a codec for strings.

    Args:
        encoding: The name of a text encoding.

    Raises:
        UsageError: The encoding is unknown.
    """
    try:
        "".encode(encoding)
    except (LookupError, TypeError):
        raise UsageError(f"encoding must be the name of a text encoding, not {encoding!r}") from None
    codec: Codec[str] = Codec(lambda value: value.encode(encoding), lambda data: data.decode(encoding))
    return codec if lookup(encoding).name.startswith("utf-") else _exact_text(codec, encoding)


def _exact_text(codec: Codec[str], encoding: str) -> Codec[str]:
    """Make a codec reject text that would decode differently: some encodings map several characters to one code."""

    def encode_exactly(value: str) -> bytes:
        data = codec.encode(value)
        if codec.decode(data) != value:
            raise ValueError(f"{encoding} would replace characters of the text with similar ones; use utf-8")
        return data

    return Codec(encode_exactly, codec.decode)


@overload
def json(model: type[T]) -> Codec[T]: ...
@overload
def json(model: object = ...) -> Codec[Any]: ...
def json(model: Any = Any) -> Codec[Any]:
    """Return a JSON codec. Decoding validates the data against `model`.

    Encoding rejects NaN, infinities, and pydantic secrets that would be masked. Where `model` declares a pydantic
    class, only that class's fields are written, and an instance of a subclass with further fields logs a warning.

    Args:
        model: A dataclass, a `msgspec.Struct`, a pydantic model, or a type such as `list[int]`. Without it, each value
            is encoded by its own class.

    Raises:
        UsageError: `model` is not a supported type.
    """
    if _uses_pydantic(model):
        from pydantic import TypeAdapter

        adapter = TypeAdapter(model)
        validator, lossy_fields = pydantic_validator(adapter)
        return _codec(
            model,
            lambda value: adapter.serializer.to_json(value, by_alias=True, round_trip=True),
            validator.validate_json,
            lambda value, data: lossy_fields != set() or _MASKED_SECRET in data or _has_nulled_float(value, data),
            lossy_fields,
            DroppedFields(adapter),
        )
    _check_model(model)
    encode = msgspec.json.Encoder(enc_hook=_convert_for_json).encode
    return _codec(model, encode, msgspec.json.Decoder(model).decode, _has_nulled_float)


def _convert_for_json(value: Any) -> Any:
    kind: Any = type(value)
    if hasattr(kind, "__pydantic_validator__"):
        return msgspec.Raw(_json_of_class(kind).encode(value))
    return plain_scalar(value)


_json_of_class: Callable[[type], Codec[Any]] = lru_cache(maxsize=1024)(json)


def _has_nulled_float(value: Any, data: bytes) -> bool:
    """Return whether `value` holds a NaN or infinity that was encoded as JSON `null`."""
    return b"null" in data and has_non_finite(value)


@overload
def cbor(model: type[T]) -> Codec[T]: ...
@overload
def cbor(model: object = ...) -> Codec[Any]: ...
def cbor(model: Any = Any) -> Codec[Any]:
    """Return a CBOR codec. Decoding validates the data against `model`.

    Args:
        model: As for `json`.

    Raises:
        UsageError: `model` is not a supported type.
    """
    if model is Any:
        return Codec(_dump_any_cbor, _load_cbor)
    if _uses_pydantic(model):
        from pydantic import TypeAdapter
        from pydantic_core import to_jsonable_python

        adapter = TypeAdapter(model)
        validator, lossy_fields = pydantic_validator(adapter)
        return _codec(
            model,
            lambda value: _dump_cbor(
                adapter.serializer.to_python(value, by_alias=True, round_trip=True), to_jsonable_python
            ),
            lambda data: validator.validate_python(_load_cbor(data), strict=False),
            lambda value, data: lossy_fields != set() or _MASKED_SECRET in data,
            lossy_fields,
            DroppedFields(adapter),
        )
    _check_model(model)
    return _codec(model, _dump_cbor, lambda data: msgspec.convert(_load_cbor(data), model, builtin_types=(bytes,)))


class SchemaCodec(Generic[T]):
    """The result of `schema`. Unlike a `Codec`, it works only as an argument, because it needs a registry."""

    def __init__(
        self,
        objects: Plain,
        own: OwnSchema | UsageError | None,
        subject: str,
        register: bool,
        registry: str,
        ssl: SSLContext | None,
    ) -> None:
        self._objects, self._own, self._subject, self._register = objects, own, subject, register
        self._registry, self._ssl = registry, ssl
        self._caches: list[Any] = []  # that of `registry`, once a client has created it
        self._outbox_topics: dict[str, Any] = {"key": {}, "value": {}}


@overload
def schema(
    model: type[T],
    *,
    format: Literal["avro", "protobuf", "json"] | None = ...,
    definition: str | dict[str, Any] | PathLike[str] | None = ...,
    subject: str = ...,
    register: bool = ...,
    registry: str = ...,
    ssl: SSLContext | None = ...,
) -> SchemaCodec[T]: ...
@overload
def schema(
    *,
    format: Literal["avro", "protobuf", "json"] | None = ...,
    definition: str | dict[str, Any] | PathLike[str] | None = ...,
    subject: str = ...,
    register: bool = ...,
    registry: str = ...,
    ssl: SSLContext | None = ...,
) -> SchemaCodec[Any]: ...
def schema(
    model: Any = Any,
    *,
    format: Literal["avro", "protobuf", "json"] | None = None,
    definition: str | dict[str, Any] | PathLike[str] | None = None,
    subject: str = "",
    register: bool = True,
    registry: str = "",
    ssl: SSLContext | None = None,
) -> SchemaCodec[Any]:
    """Return a codec for Avro, Protobuf and JSON Schema with a schema registry. It needs the `schema` extra.

    It reads each record with the schema that the record names. It writes `definition`, or else a schema derived from
    `model`, or else the subject's latest version.

    Args:
        model: A pydantic model, a dataclass, a `msgspec.Struct` or a generated Protobuf class. The default is dicts.
        format: The format to write. The default for a model is Avro, and for a file what its suffix says.
        definition: A schema, or the `Path` of a `.avsc`, `.proto` or `.json` file.
        subject: The subject for every topic. The default is `TOPIC-key` or `TOPIC-value`.
        register: Whether to register a schema that the subject lacks. Otherwise its records fail.
        registry: Another registry's URLs, separated by commas, with any `USER:PASSWORD@`. The default is the
            registry of the client's cluster, with the client's login and TLS settings.
        ssl: The TLS context for `registry`.

    Raises:
        UsageError: An argument is invalid, or the extra is not installed.
        InvalidSchema: `definition` is invalid.
    """
    from flyq.schema import models
    from flyq.schema.codec import own_schema
    from flyq.schema.formats.base import missing_extra
    from flyq.schema.model_classes import is_message_class

    try:
        import_module("fastavro")
    except ImportError as error:
        raise missing_extra(error) from None
    if registry:
        import_module("aiohttp")  # now, because the import would block a client's event loop
    if not (isinstance(subject, str) and isinstance(registry, str)) or (ssl is not None and not registry):
        raise UsageError("subject and registry must be strings, and ssl needs registry")
    if model is Any or model is dict:
        model, objects = Any, models.Plain()
    elif is_message_class(model):
        objects = models.Messages(model)
    elif isinstance(model, type):
        as_json: Codec[Any] = json(model)
        objects = models.Models(model, as_json.encode, as_json.decode)
    else:
        raise UsageError(f"model must be a class, not {type(model).__name__}; pass a schema as definition=")
    return SchemaCodec(objects, own_schema(model, format, definition), subject, register, registry, ssl)


def _codec(
    model: Any,
    encode: Callable[[Any], bytes],
    decode: Callable[[bytes], Any],
    needs_round_trip_check: Callable[[Any, bytes], bool] | None = None,
    lossy_fields: Collection[str] | None = (),
    dropped_fields: DroppedFields | None = None,
) -> Codec[Any]:
    """Return a codec that rejects instances of other classes, and values that would not survive a round trip.

    `needs_round_trip_check(value, data)` returns whether `data` might decode to a different value.
    `lossy_fields` names the pydantic fields that have a serialization alias, or is None if those fields are unknown.
    """
    is_class = isinstance(model, type) and (
        is_dataclass(model) or issubclass(model, msgspec.Struct) or _uses_pydantic(model)
    )

    def encode_checked(value: Any) -> bytes:
        if is_class and not isinstance(value, model):
            raise TypeError(f"expected {model.__name__}, not {type(value).__name__}")
        data = encode(value)
        if dropped_fields is not None:
            dropped_fields.check(value)
        if needs_round_trip_check is not None and needs_round_trip_check(value, data):
            check_round_trip(value, data, decode, lossy_fields)
        return data

    return Codec(encode_checked, decode)


def _uses_pydantic(model: Any) -> bool:
    if isinstance(model, type) and hasattr(model, "__pydantic_validator__"):
        return True
    return any(map(_uses_pydantic, get_args(model)))


def _check_model(model: Any) -> None:
    try:
        info = msgspec.inspect.type_info(model)
    except (TypeError, NameError) as error:
        raise UsageError(f"model {model!r} is not supported: {error}") from None
    if isinstance(info, msgspec.inspect.CustomType):
        raise UsageError(f"model must be a dataclass, msgspec.Struct, pydantic model or built-in type, not {model!r}")


def _encode_cbor_scalar(encoder: cbor2.CBOREncoder, value: Any) -> None:
    try:
        encoder.encode(plain_scalar(value))
    except TypeError:
        raise cbor2.CBOREncodeTypeError(f"cannot encode type {type(value)}") from None


_dump_any_cbor = partial(cbor2.dumps, default=_encode_cbor_scalar)


def _dump_cbor(value: Any, convert: Callable[[Any], Any] = plain_scalar) -> bytes:
    return cbor2.dumps(msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=convert))


def _load_cbor(data: bytes) -> Any:
    stream = io.BytesIO(data)
    value = cbor2.load(stream)
    if stream.tell() != len(data):
        raise ValueError("trailing bytes after the CBOR item")
    return value
