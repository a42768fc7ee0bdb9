"""Imports the objects that a command line names as `MODULE:NAME`."""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from flyq import codecs
from flyq.client.serialization import Deserializer, Serializer
from flyq.model.errors import FlyqError, UsageError
from flyq.model.nearest import did_you_mean

_CODECS: dict[str, Callable[..., Any]] = {
    "text": codecs.text,
    "json": codecs.json,
    "cbor": codecs.cbor,
    "schema": codecs.schema,
}


def prepare_imports(parent_path: Sequence[str] | None = None) -> bool:
    """Make the application's modules importable. Return whether it uses Django, which is then set up."""
    if parent_path is None:
        sys.path.insert(0, os.getcwd())
    else:
        sys.path[:] = dict.fromkeys([*parent_path, *sys.path, os.getcwd()])
    if django_settings := os.environ.get("DJANGO_SETTINGS_MODULE"):
        with importing(django_settings):
            from flyq.worker import django_support

            django_support.set_up()
    return bool(django_settings)


@contextmanager
def importing(module: str) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise UsageError(f"there is no module {error.name!r} in {os.getcwd()} or on the Python path") from None
        traceback.print_exc()
        raise FlyqError(f"cannot import {module}: {type(error).__name__}: {error}") from None


def import_object(option: str, reference: str) -> Any:
    module, _, path = reference.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{path}".split(".")):
        raise UsageError(f"{option} must have the form package.module:name, not {reference!r}")
    with importing(module):
        found: Any = import_module(module)
    for name in path.split("."):
        if not hasattr(found, name):
            raise UsageError(f"{module} has no attribute {path!r}{did_you_mean(name, dir(found))}")
        found = getattr(found, name)
    return found


def load_codec(option: str, reference: str | None) -> Deserializer[Any] | None:
    return _load_codec(option, reference, "reads JSON into a class", "FromString")


def load_output_codec(option: str, reference: str | None) -> Serializer[Any] | None:
    return _load_codec(option, reference, "writes a class as JSON", "SerializeToString")


def _load_codec(
    option: str, reference: str | None, use_of_class: str, protobuf_method: str
) -> codecs.Codec[Any] | codecs.SchemaCodec[Any] | Callable[[Any], Any] | None:
    if reference is None:
        return None
    if reference in _CODECS:
        named: codecs.Codec[Any] | codecs.SchemaCodec[Any] = _CODECS[reference]()
        return named
    if ":" not in reference:
        raise UsageError(f"{option} takes text, json, cbor, schema or package.module:name, not {reference!r}")
    found = import_object(option, reference)
    if isinstance(found, type):
        if hasattr(found, "FromString") and hasattr(found, "DESCRIPTOR"):
            raise UsageError(f"{option} {use_of_class}; for Protobuf, write {reference}.{protobuf_method}")
        return codecs.json(found)
    if not (isinstance(found, codecs.Codec | codecs.SchemaCodec) or callable(found)):
        raise UsageError(f"{option} {reference} is not a codec, a function or a model class")
    codec: codecs.Codec[Any] | codecs.SchemaCodec[Any] | Callable[[Any], Any] = found
    return codec
