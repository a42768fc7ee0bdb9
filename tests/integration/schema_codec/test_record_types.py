"""A model of any name reads a topic's single type. Where there are several, it reads only its own."""

import pydantic
import pytest

from flyq import codecs, errors
from flyq.client.schemas.subjects import Subjects
from flyq.schema.definition import Compatibility

pytestmark = pytest.mark.slow


def model(name, aliases=()):
    kind = pydantic.create_model(name, id=(int, ...))
    kind.__schema_aliases__ = aliases
    return kind


async def write(client, topic, kind, **options):
    async with client.producer(value_serializer=codecs.schema(kind, **options)) as producer:
        await producer.send_and_wait(topic, kind(id=1))


async def count(client, topic, codec):
    return len([record async for batch in client.read(topic, value_deserializer=codec) for record in batch.records])


async def allow_any_change(client, topic):
    await Subjects(client).set_level(f"{topic}-value", Compatibility.NONE)


@pytest.mark.parametrize("form", ["avro", "json"])
async def test_a_single_type_is_read_by_any_model(client, topic, form):
    await write(client, topic, model("Purchase"), format=form)
    await write(client, f"{topic}.out", model("Order"), format=form)
    codec = codecs.schema(model("Order"))
    assert [await count(client, each, codec) for each in (f"{topic}.out", topic)] == [1, 1]


async def test_a_single_type_may_have_a_subject_of_its_name(client, topic):
    await write(client, topic, model("Shipment"), subject="Shipment")
    assert await count(client, topic, codecs.schema(model("Parcel"))) == 1


async def test_a_renamed_type_is_still_a_single_one(client, topic):
    await write(client, topic, model("Purchase"))
    await write(client, topic, model("Order", ["Purchase"]))
    for name in ("Purchase", "Order", "Other"):
        assert await count(client, topic, codecs.schema(model(name))) == 2


@pytest.mark.parametrize("form", ["avro", "json", "protobuf"])
@pytest.mark.parametrize("subject", ["", "{form}.{name}", "{topic}-shop.{name}"])
async def test_another_type_is_refused_even_as_the_first_record(client, topic, form, subject):
    await allow_any_change(client, topic)
    for name in ("Cancelled", "Placed"):
        definition = f'syntax = "proto3"; message {name} {{ int64 id = 1; }}' if form == "protobuf" else None
        chosen = subject.format(form=form, name=name, topic=topic)
        await write(client, topic, model(name), format=form, definition=definition, subject=chosen)
    with pytest.raises(errors.UndecodableRecord, match=r"offset 0.*type is Cancelled, not Placed") as caught:
        await count(client, topic, codecs.schema(model("Placed")))
    assert caught.value.retry_after is None
    assert await count(client, topic, codecs.schema(model("Placed", ["Cancelled"]))) == 2


async def test_another_type_is_refused_once_the_reader_has_met_its_own(client, topic):
    for subject, name in (("one", "Opened"), ("two", "Closed")):
        await write(client, topic, model(name), subject=subject)
    with pytest.raises(errors.UndecodableRecord, match=r"offset 1.*type is Closed, not Opened"):
        await count(client, topic, codecs.schema(model("Opened")))


async def test_a_registry_that_lists_nothing_does_not_stop_a_reader(client, topic, relay):
    await write(client, topic, model("Purchase"))
    codec = codecs.schema(registry=relay.url)
    assert await count(client, topic, codec) == 1
    relay.answer = 403, b'{"error_code": 40301}'
    renamed = codecs.schema(model("Order"), registry=relay.url)
    renamed._caches = codec._caches  # which has the record's schema
    assert await count(client, topic, renamed) == 1
