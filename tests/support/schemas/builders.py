"""Short forms for writing Avro schemas in tests."""

import json

from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.payloads.loading import load

PREFIX = framing.prefix(7)


def avro(schema):
    return load(Definition(SchemaType.AVRO, json.dumps(schema)))


def record(name="R", **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def array(items):
    return {"type": "array", "items": items}


def logical(kind, name, **others):
    return {"type": kind, "logicalType": name, **others}


DECIMAL = logical("bytes", "decimal", precision=9, scale=2)
