"""Every public parameter names itself for a wrong type, and accepts `timedelta` or `datetime` where that applies."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

import flyq
from flyq.model.messages.cluster import BrokerDescription, PartitionDescription
from flyq.model.security import Operation, ResourceKind

pytestmark = pytest.mark.filterwarnings("ignore:unclosed flyq.sync")  # most objects here are used for one call

TP = flyq.TopicPartition("t", 0)
SECOND = timedelta(seconds=1)
# A valid argument for each annotation prefix.
VALID = {
    ("str", "bytes", "GroupName", "TransactionalIdName"): "t",
    ("int", "float", "bool"): 1,
    ("datetime",): datetime.now(UTC),
    ("Mapping",): {},
    ("Iterable", "Sequence"): [],
    ("Handler", "Callable"): print,
    ("TopicPartition",): TP,
    ("Operation",): Operation.READ,
    ("ResourceKind",): ResourceKind.TOPIC,
    ("c.Partition",): Mock(PartitionDescription),
    ("c.Broker",): Mock(BrokerDescription),
}


def methods(*objects):
    return [
        getattr(target, name)
        for target in objects
        for name, _ in inspect.getmembers(type(target), inspect.isfunction)
        if name[0] != "_"
    ]


def wrong_calls(functions):
    """Yield a call for each parameter, in which only that argument is wrong."""
    for function in functions:
        signature = inspect.signature(function)
        required = {
            name: next(value for prefixes, value in VALID.items() if p.annotation.startswith(prefixes))
            for name, p in signature.parameters.items()
            if p.default is p.empty and p.kind is not p.VAR_POSITIONAL
        }
        for name, p in signature.parameters.items():
            if name.endswith(("_ms", "seconds", "timeout", "timestamp")):
                assert "timedelta" in p.annotation or "datetime" in p.annotation, (function, name)
            if name == "listener":  # only logs a warning
                continue
            bound = signature.bind(**required)
            bound.arguments[name] = (object(),) if p.kind is p.VAR_POSITIONAL else object()
            yield name, function, bound


@pytest.mark.slow
async def test_wrong_types_in_the_asyncio_client(flyq_broker) -> None:
    flyq_broker.create_topic("t")
    async with (
        asyncio.timeout(30),
        flyq.connect(flyq_broker.bootstrap_servers) as client,
        client.consumer("t", group_id="g") as consumer,
    ):
        producer = client.producer()
        await (delivery := await producer.send("t"))
        functions = [flyq.connect, flyq.Retry, *methods(client, client.admin, consumer, producer, delivery)]
        for name, function, bound in wrong_calls(functions):
            with pytest.raises(flyq.FlyqError, match=rf"\b{name}\b"):
                result = function(*bound.args, **bound.kwargs)
                result = await (anext(result) if isinstance(result, AsyncIterator) else result)
                if isinstance(result, flyq.Delivery):
                    await result


@pytest.mark.slow
def test_wrong_types_in_the_sync_client(flyq_broker) -> None:
    flyq_broker.create_topic("t")
    with flyq.sync.timeout(30 * SECOND), flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        producer, consumer = client.producer(), client.consumer("t", group_id="g")
        (delivery := producer.send("t")).result(30 * SECOND)
        functions = [flyq.sync.connect, flyq.sync.timeout, *methods(client, client.admin, consumer, producer, delivery)]
        for name, function, bound in wrong_calls(functions):
            with pytest.raises(flyq.FlyqError, match=rf"\b{name}\b"):
                result = function(*bound.args, **bound.kwargs)
                if isinstance(result, Iterator):
                    next(result)
                elif isinstance(result, flyq.sync.Delivery):
                    result.result()
                else:
                    result.__enter__()


def durations(function):
    return {name: 20 * SECOND for name in inspect.signature(function).parameters if name.endswith("_ms")}


def test_durations_and_times(flyq_broker) -> None:
    address, when = flyq_broker.bootstrap_servers, datetime.now(UTC).replace(microsecond=0)
    assert flyq.connect(address, **durations(flyq.connect)).settings.close_timeout_ms == 20_000
    with flyq.sync.connect(address) as client:
        assert client.consumer(group_id="g", **durations(client.consumer)).settings.fetch_max_wait_ms == 20_000
        spec = {"num_partitions": 1, "configs": {"retention.ms": timedelta(days=2)}}
        client.admin.create_topics({"t": spec}, timeout_ms=20 * SECOND)
        producer, consumer = client.producer(**durations(client.producer)), client.consumer("t")
        assert producer.settings.linger_ms == 20_000
        for timestamp in (when - SECOND, when):
            producer.send("t", b"v", timestamp=timestamp)
        producer.flush(20 * SECOND)
        producer.close(SECOND)
        assert (
            client.admin.list_offsets({TP: when})[TP].offset == consumer.offsets_for_times({TP: when})[TP].offset == 1
        )
        consumer.seek_to_time(when.astimezone().replace(tzinfo=None))
        assert consumer.getmany(timeout_ms=20 * SECOND)[TP][0].timestamp == when.timestamp() * 1000
        with pytest.raises(flyq.errors.UsageError, match="timestamp_ms must be a time from 1970"):
            consumer.seek_to_time(datetime.min)


def test_retry_backoff() -> None:
    assert flyq.Retry(backoff=SECOND).bounds() == (1, 1)
    assert flyq.Retry(backoff=(SECOND, 2 * SECOND)).bounds() == (1, 2)
    for wrong in (1.0, -SECOND, (2 * SECOND, SECOND)):
        with pytest.raises(flyq.errors.UsageError, match="backoff"):
            flyq.Retry(backoff=wrong)


def test_dicts_of_the_wrong_shape(flyq_broker) -> None:
    flyq_broker.create_topic("t")
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        with pytest.raises(flyq.errors.UsageError, match=r"topics\['u'\] must be a dict"):
            client.admin.create_topics({"u": 3})
        with pytest.raises(flyq.errors.UsageError, match="records must be a list"):
            client.producer(value_serializer=flyq.codecs.json()).send_many("t", {"k": "v"})
        with pytest.raises(flyq.errors.UsageError, match="records must be a list"):
            client.producer().send_many("t", {b"k": b"v"})


def test_common_substitutes_are_accepted(flyq_broker) -> None:
    with flyq.sync.connect({flyq_broker.bootstrap_servers}, user=None, token=None, request_timeout_ms=3e4) as client:
        client.admin.create_topics(iter(["t"]), raise_errors=1)
        assert client.consumer(partitions=[["t", 0]]).end_offsets([("t", 0)]) == {TP: 0}


def test_arguments_that_earlier_versions_accepted(flyq_broker) -> None:
    class Indexable:
        def __getitem__(self, index):
            return [b"v"][index]

    flyq_broker.create_topic("t")
    with flyq.sync.connect(flyq_broker.bootstrap_servers, token=False, ssl={}) as client:
        assert client.producer().send_many("t", Indexable())[0].offset == 0
        options = {"check_crcs": "1", "partitions": "", "max_poll_interval_ms": "1", "auto_offset_reset": "earliest"}
        assert client.consumer("t", **options).getone().value == b"v"
        for name, value in {"max_poll_interval_ms": None, "value_deserializer": False, "pattern": False}.items():
            with pytest.raises(flyq.errors.UsageError, match=name):
                client.consumer(group_id="g", **{name: value})
    with pytest.raises(flyq.errors.UsageError, match="ssl must be"):
        flyq.connect(flyq_broker.bootstrap_servers, ssl=("client.pem", "client.key"))
    assert flyq.Retry(on=None) == flyq.Retry()
    assert flyq.Retry(on=[KeyError]).may_follow(1, KeyError())
