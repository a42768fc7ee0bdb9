"""Reads the schema that a user names: a file, or a model class."""

from __future__ import annotations

import os
import sys
from contextlib import redirect_stdout

from flyq.cli.common.documents import read_file
from flyq.model.errors import UsageError
from flyq.model.inputs.text import decode_text
from flyq.schema.definition import Definition, SchemaType

_TYPE_BY_EXTENSION = {".avsc": SchemaType.AVRO, ".proto": SchemaType.PROTOBUF, ".json": SchemaType.JSON}


def from_file(path: str, kind: SchemaType | None) -> Definition:
    """Return the schema in a file, whose extension gives the type unless `kind` does. Raises `UsageError`."""
    kind = kind or _TYPE_BY_EXTENSION.get(os.path.splitext(path)[1].lower())
    if kind is None:
        raise UsageError(f"{path} does not end with {', '.join(_TYPE_BY_EXTENSION)}; give the schema's type")
    if not (text := decode_text(read_file(path), path)).strip():
        raise UsageError(f"{path} is empty")
    return Definition(kind, text)


def from_model(reference: str, kind: SchemaType | None) -> Definition:
    """Return the schema that the codec derives from the class `MODULE:NAME`. Raises `UsageError`."""
    from flyq.schema.derive import definition_of
    from flyq.worker.importing import import_object, prepare_imports

    if kind not in (SchemaType.AVRO, SchemaType.JSON):
        raise UsageError("a model needs the type avro or json; for Protobuf, name the .proto file instead")
    with redirect_stdout(sys.stderr):
        prepare_imports()
        return definition_of(import_object("the model", reference), kind)
