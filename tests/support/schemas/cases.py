"""Schemas of any format with their values, as in `@given(cases())`."""

from hypothesis import strategies as st

from flyq.schema.definition import SchemaType
from tests.support.schemas import avro, json_schema, protobuf
from tests.support.schemas.sample import Case

_FORMATS = {SchemaType.AVRO: avro, SchemaType.PROTOBUF: protobuf, SchemaType.JSON: json_schema}


def definitions(kind):
    return _FORMATS[kind].definitions()


def samples(definition):
    """For any Avro or Protobuf schema, and for the JSON Schemas of `definitions`."""
    return _FORMATS[definition.type].samples(definition)


@st.composite
def cases(draw, kind=None, count=3):
    """Return a `Case` with `count` samples."""
    definition = draw(definitions(kind or draw(st.sampled_from(SchemaType))))
    return Case(definition, draw(st.lists(samples(definition), min_size=count, max_size=count)))
