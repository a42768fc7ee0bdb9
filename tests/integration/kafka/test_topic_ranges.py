"""The ends of Kafka 4.4's range of every topic setting are stored, adjusted with a warning, or refused."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import pytest

from flyq.app.broker import Broker
from flyq.kafka.config_names import BROKER, KAFKA_NAMES, TOPIC
from flyq.kafka.errors import Code
from flyq.kafka.tables import configs as c
from flyq.kafka.tables import topics as t
from flyq.model.limits import GIB, MAX_BATCH_BYTES, MIB
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.admin_requests import alter, values
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import batch, fetch_request, produce_request, produced

pytestmark = pytest.mark.slow

INT, LONG = 2**31 - 1, 2**63 - 1
SET, DELETE, APPEND, SUBTRACT = range(4)


class Range(NamedTuple):
    """Values that read back unchanged, that read back as another with or without a warning, and that are refused."""

    kept: tuple[object, ...]
    adjusted: dict[object, object] = {}  # noqa: RUF012
    renamed: dict[object, object] = {}  # noqa: RUF012
    refused: tuple[object, ...] = ()


def duration(low: int) -> Range:
    return Range((low, 10**15 - 1, LONG), {10**15 + 1: LONG, LONG - 1: LONG}, refused=(low - 1, LONG + 1))


FLAG = Range(("true", "false"), renamed={"TRUE": "true"}, refused=("1",))
REPLICAS = Range(("", "*", "0:1,1:2"), {",".join(["10:1"] * 300): "*"}, refused=("x",))
RANGES = {
    "cleanup.policy": Range(("", "compact", "delete"), {}, {" ": "", "delete, compact": "compact,delete"}, (",", "x")),
    "compression.gzip.level": Range((-1, 1, 9), renamed={"+5": 5}),
    "compression.lz4.level": Range((1, 17)),
    "compression.type": Range(("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"), refused=("",)),
    "compression.zstd.level": Range((-131072, 22)),
    "delete.retention.ms": duration(0),
    "errors.deadletterqueue.group.enable": FLAG,
    "file.delete.delay.ms": duration(0),
    "flush.messages": Range((1, LONG), {10**12 + 1: LONG, LONG - 1: LONG}, refused=(0,)),
    "flush.ms": Range((1, LONG), {0: 1, LONG - 1: LONG}, refused=(-1,)),
    "follower.replication.throttled.replicas": REPLICAS,
    "index.interval.bytes": Range((64, GIB), {0: 64, 63: 64, INT: GIB}, refused=(-1, INT + 1)),
    "leader.replication.throttled.replicas": REPLICAS,
    "local.retention.bytes": Range((-2,), {-1: -2, 0: -2, LONG: -2}, refused=(-3,)),
    "local.retention.ms": Range((-2,), {-1: -2, 0: -2, LONG: -2}, refused=(-3,)),
    "max.compaction.lag.ms": Range((1, 10**18, LONG), {10**18 + 1: LONG, LONG - 1: LONG}, refused=(-2,)),
    "max.decompressed.message.bytes": Range((INT - 8,), {256 * MIB: INT - 8}, refused=(1, 256 * MIB - 1)),
    "max.message.bytes": Range(
        (1024, MAX_BATCH_BYTES),
        dict.fromkeys((MAX_BATCH_BYTES + 1, INT), MAX_BATCH_BYTES),
        refused=(0, 1023, INT + 1),
    ),
    "message.timestamp.after.max.ms": Range((0, LONG - 1, LONG)),
    "message.timestamp.before.max.ms": Range((0, LONG - 1, LONG)),
    "message.timestamp.type": Range(("CreateTime", "LogAppendTime"), refused=("",)),
    "min.cleanable.dirty.ratio": Range((0.0, 1.0), renamed={"1e-1": 0.1}, refused=(1.1, "NaN")),
    "min.compaction.lag.ms": duration(0),
    "min.insync.replicas": Range((1, 5), refused=(0, 6, INT)),
    "preallocate": FLAG,
    "remote.copy.lag.bytes": Range((-1,), {0: -1, LONG: -1}, refused=(-2,)),
    "remote.copy.lag.ms": Range((0,), {-1: 0, LONG: 0}, refused=(-2,)),
    "remote.log.copy.disable": Range(("false",), refused=("1", "True")),
    "remote.log.delete.on.disable": Range(("false",), {"true": "false"}),
    "remote.storage.enable": Range(("false",), refused=("true",)),
    "retention.bytes": Range((-1, 0, 10**18), {10**18 + 1: -1}, {LONG: -1, -2: -1, -LONG - 1: -1}, (-LONG - 2,)),
    "retention.ms": Range((-1, 0, INT * 3_600_000, 10**18), {10**18 + 1: -1, LONG - 1: -1}, {LONG: -1}, (-2,)),
    "segment.bytes": Range((MIB, GIB), {GIB + 1: GIB, INT: GIB}, refused=(INT + 1,)),
    "segment.index.bytes": Range((4, INT)),
    "segment.jitter.ms": Range((0, LONG)),
    "segment.ms": duration(1),
    "unclean.leader.election.enable": Range(("false",), refused=("true",)),
}
REMOVED_IN_KAFKA_4 = {"message.downconversion.enable", "message.timestamp.difference.max.ms"}


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
async def raw(broker: Broker) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        assert (await create(raw, "t", {})).error_code == 0
        yield raw


async def create(raw: RawClient, name: str, configs: dict[str, str], *, dry: bool = False) -> t.CreatedTopic:
    topic = t.NewTopic(name, 1, 1, configs=[t.NewConfig(*item) for item in configs.items()])
    return (await raw.call(t.CreateTopicsRequest([topic], 60_000, dry))).topics[0]


async def by_creation(raw: RawClient, name: str, configs: dict[str, str]) -> tuple[int, dict[str, str]]:
    created = await create(raw, name, configs)
    return created.error_code, {entry.name: entry.value for entry in created.configs or ()}


async def by_replacement(raw: RawClient, _: str, configs: dict[str, str]) -> tuple[int, dict[str, str]]:
    resource = c.ResourceValues(TOPIC, "t", [c.ConfigValue(*item) for item in configs.items()])
    return (await raw.call(c.AlterConfigsRequest([resource]))).responses[0].error_code, await values(raw, TOPIC, "t")


async def by_increment(raw: RawClient, _: str, configs: dict[str, str]) -> tuple[int, dict[str, str]]:
    code = await alter(raw, TOPIC, "t", *((key, SET, value) for key, value in configs.items()))
    return code, await values(raw, TOPIC, "t")


def warnings(caplog: pytest.LogCaptureFixture) -> str:
    found = [r.getMessage() for r in caplog.records if r.name == "flyq.kafka" and r.levelno == logging.WARNING]
    caplog.clear()
    return "\n".join(found)


def test_every_setting_has_a_range() -> None:
    assert RANGES.keys() == {*KAFKA_NAMES[TOPIC], "errors.deadletterqueue.group.enable"} - REMOVED_IN_KAFKA_4


@pytest.mark.parametrize("change", [by_creation, by_replacement, by_increment])
async def test_the_ends_of_every_range(raw: RawClient, change, caplog: pytest.LogCaptureFixture) -> None:
    accepted = {
        key: [*((value, value) for value in row.kept), *row.adjusted.items(), *row.renamed.items()]
        for key, row in RANGES.items()
    }
    # Each request sets one value of every setting.
    for number in range(max(map(len, accepted.values()))):
        cases = {key: pairs[number] for key, pairs in accepted.items() if number < len(pairs)}
        code, shown = await change(raw, f"t{number}", {key: str(given) for key, (given, _) in cases.items()})
        assert (code, {key: shown.get(key) for key in cases}) == (0, {k: str(v) for k, (_, v) in cases.items()})
        logged = warnings(caplog)
        assert {key for key in cases if f" {key}=" in logged} == {
            key for key, (given, _) in cases.items() if given in RANGES[key].adjusted
        }
    for key, row in RANGES.items():
        for value in row.refused:
            code, _ = await change(raw, "refused", {"segment.bytes": str(INT), key: str(value)})
            assert (code, warnings(caplog)) == (Code.INVALID_CONFIG, ""), (key, value)


async def test_a_dry_run_shows_the_adjusted_value_and_logs_nothing(raw: RawClient, caplog) -> None:
    created = await create(raw, "u", {"segment.bytes": str(INT)}, dry=True)
    assert [entry.value for entry in created.configs if entry.name == "segment.bytes"] == [str(GIB)]
    assert await alter(raw, TOPIC, "t", ("segment.bytes", SET, str(INT)), dry=True) == 0
    assert not warnings(caplog)


async def test_the_defaults_of_the_cluster_follow_the_same_rule(raw: RawClient, caplog) -> None:
    changes = {"message.max.bytes": str(INT), "log.retention.ms": "-2", "log.cleanup.policy": ""}
    assert await alter(raw, BROKER, "", *((key, SET, value) for key, value in changes.items())) == 0
    expected = {"max.message.bytes": str(MAX_BATCH_BYTES), "retention.ms": "-1", "cleanup.policy": ""}
    assert await values(raw, TOPIC, "t", 3) == expected
    assert f"max.message.bytes={INT} is lowered" in warnings(caplog)


async def test_an_empty_cleanup_policy_deletes_nothing_until_delete_is_added(broker: Broker, raw: RawClient) -> None:
    async def log_start() -> int:
        await broker.core._partitions.housekeeping()
        return (await raw.call(fetch_request(fetch_offset=3), 12)).responses[0].partitions[0].log_start_offset

    limits = ("retention.ms", SET, "1"), ("retention.bytes", SET, "0"), ("segment.bytes", SET, "4096")
    assert await alter(raw, TOPIC, "t", ("cleanup.policy", SUBTRACT, "delete"), *limits) == 0
    for offset in range(3):
        assert produced(await raw.call(produce_request(batch(bytes(5000), key=None)))) == (0, offset)
    assert await log_start() == 0
    assert await alter(raw, TOPIC, "t", ("cleanup.policy", APPEND, "delete")) == 0
    async with asyncio.timeout(TIMEOUT):
        while not await log_start():  # noqa: ASYNC110 - a pass skips a log that is busy with the disk
            await asyncio.sleep(0.01)
