"""What is accepted reads back equal: generated models of each kind."""

import json
import re

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from flyq import codecs
from flyq.model.errors import UsageError
from flyq.schema.definition import SchemaType
from flyq.schema.derive import definition_of
from flyq.schema.formats.parsing import parse_new
from tests.support.schemas.models import KINDS, build, descriptions

pytestmark = pytest.mark.slow

# What a schema cannot hold, and the unions that the model itself cannot read back.
REFUSALS = r"f\d.*(has no zone|is outside|would be read as)|utf-?8"


def check_model(model, form, values):
    codec = codecs.schema(model, format=form)
    if isinstance(codec._own, UsageError):
        assert "Avro has no type for f" in codec._own.message
        assume(False)
    kind, payloads = codec._own.definition.type, codec._own.payloads
    parse_new(codec._own.definition)
    encode, decode = codec._objects.encoder(kind, payloads), codec._objects.decoder(kind, payloads, None)
    for value in values:
        try:
            payload = encode(value)
        except ValueError as error:
            assert re.search(REFUSALS, str(error))
            assert form == "json" or not re.search(r"is Model\d+, but would be read as Model", str(error))
        else:
            assert decode(payload) == value


@pytest.mark.parametrize("form", ["avro", "json"])
@settings(max_examples=50)
@given(description=descriptions(has_unions=False), kind=st.sampled_from(KINDS), data=st.data())
def test_an_instance_is_refused_with_its_field_or_read_back(form, description, kind, data):
    model, values = build(description, kind)
    check_model(model, form, data.draw(st.lists(values, min_size=3, max_size=3)))


@pytest.mark.parametrize("form", ["avro", "json"])
@settings(max_examples=70)
@given(description=descriptions(has_unions=True), data=st.data())
def test_a_value_in_a_union_keeps_its_class(form, description, data):
    model, values = build(description, "pydantic")
    check_model(model, form, data.draw(st.lists(values, min_size=4, max_size=4)))


@settings(max_examples=50)
@given(descriptions(has_unions=False))
def test_every_kind_of_model_has_the_same_avro_schema(description):
    first, *others = (json.loads(definition_of(build(description, kind)[0], SchemaType.AVRO).text) for kind in KINDS)
    assert others == [first, first]
