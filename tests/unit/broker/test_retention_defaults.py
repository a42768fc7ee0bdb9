"""Which values a broker takes from the others for the retention settings that it omits."""

from types import SimpleNamespace

import pytest

from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.settings import BrokerSettings
from flyq.model import cbor
from tests.support.storage.sim_filesystem import SimFileSystem

MONTH = "2592000000"
AGE, POLICY = "retention.ms", "cleanup.policy"


async def started(fs, others, *, has_partitions=True, **settings):
    async def call(peer, method, body, timeout):
        return cbor.encode([True, others[peer - 2]]), b""

    fs.make_dirs("/data")
    brokers = {n: SimpleNamespace(fenced=False, incarnation=1) for n in range(1, len(others) + 2)}
    defaults = RetentionDefaults(fs, BrokerSettings("/data", **settings))
    defaults.load(has_partitions=has_partitions)
    await defaults.inherit(SimpleNamespace(call=call), lambda: SimpleNamespace(brokers=brokers))
    return defaults


async def start(fs, others, **options):
    return (await started(fs, others, **options)).values


async def test_a_longer_retention_of_offsets_is_taken_and_remembered():
    async def retention_ms(others, **settings):
        return (await started(fs, others, **settings)).offsets_retention_ms

    fs, longer = SimFileSystem(1), [{"offsets.retention.ms": MONTH}, {}]
    assert await retention_ms(longer) == await retention_ms([{}]) == int(MONTH)
    assert await retention_ms(longer, offsets_retention_ms=5000) == 5000
    assert await retention_ms(longer, explicit_offsets_retention=True) == await retention_ms([{}]) == 604_800_000


async def test_the_longest_retention_is_taken_and_remembered():
    fs = SimFileSystem(1)
    assert await start(fs, [{}, {AGE: MONTH}]) == await start(fs, [{}, {}]) == {AGE: MONTH}
    assert await start(fs, [{AGE: "-1"}, {AGE: MONTH}]) == await start(fs, [{AGE: MONTH}]) == {AGE: "-1"}
    assert await start(fs, [{AGE: MONTH}], explicit_topic_defaults=frozenset({AGE})) == {}


@pytest.mark.parametrize(("has_partitions", "policy"), [(True, ""), (False, "compact")])
async def test_another_brokers_compaction_deletes_no_stored_records(has_partitions, policy):
    fs, others = SimFileSystem(1), [{POLICY: "compact"}, {POLICY: "compact"}]
    assert await start(fs, others, has_partitions=has_partitions) == await start(fs, others) == {POLICY: policy}
