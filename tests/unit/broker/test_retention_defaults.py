"""Which values a broker takes from the others for the retention settings that it omits."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from flyq.broker import retention_defaults
from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.settings import BrokerSettings
from flyq.model import cbor
from flyq.model.errors import BrokerUnreachable
from tests.support.storage.sim_filesystem import SimFileSystem

WEEK, MONTH = "604800000", "2592000000"
AGE, POLICY, STRATEGY, OFFSETS = "retention.ms", "cleanup.policy", "retention.strategy", "offsets.retention.ms"


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(retention_defaults, "_RETRY_SECONDS", 0)
    monkeypatch.setattr(retention_defaults, "_FOLLOW_SECONDS", 0)


class Others:
    """Brokers 2 and up. Each gives its responses in turn and repeats the last; None means that it is unreachable."""

    def __init__(self, *responses):
        self.responses = dict(enumerate(responses, 2))
        self.brokers = {n: SimpleNamespace(fenced=False, incarnation=1) for n in (1, *self.responses)}
        self.calls = Counter()

    async def call(self, peer, method, body, timeout):
        self.calls[peer] += 1
        queued = self.responses[peer]
        response = queued.pop(0) if len(queued) > 1 else queued[0]
        if response is None:
            raise BrokerUnreachable("no connection")
        return cbor.encode(list(response)), b""


def running(*values):
    return Others(*([(True, each)] for each in values))


async def started(fs, others, *, has_partitions=True, **settings):
    fs.make_dirs("/data")
    defaults = RetentionDefaults(fs, BrokerSettings("/data", **settings))
    defaults.load(has_partitions=has_partitions)
    await asyncio.wait_for(defaults.inherit(others, lambda: others), 10)
    return defaults


async def start(fs, values, **options):
    return (await started(fs, running(*values), **options)).values


async def follow_until_changed(defaults, others):
    changed = asyncio.Event()
    task = asyncio.create_task(defaults.follow(others, lambda: others, changed.set))
    try:
        await asyncio.wait_for(changed.wait(), 10)
    finally:
        task.cancel()


async def offsets_ms(fs, others, **settings):
    return (await started(fs, others, **settings)).offsets_retention_ms


async def test_a_longer_retention_of_offsets_is_taken_and_remembered():
    fs, longer = SimFileSystem(1), running({OFFSETS: MONTH}, {OFFSETS: WEEK})
    assert await offsets_ms(fs, longer) == int(MONTH)
    assert await offsets_ms(fs, Others([None], [(True, {OFFSETS: WEEK})])) == int(MONTH)  # the origin is down
    assert await offsets_ms(fs, longer, offsets_retention_ms=5000) == 5000
    assert await offsets_ms(fs, longer, explicit_offsets_retention=True) == int(WEEK)


@pytest.mark.parametrize("others", [None, running({OFFSETS: WEEK})], ids=["standalone", "cluster"])
async def test_a_retention_of_offsets_that_is_removed_returns_to_the_default(others):
    fs = SimFileSystem(1)
    assert await offsets_ms(fs, others, offsets_retention_ms=int(MONTH)) == int(MONTH)
    assert await offsets_ms(fs, others) == int(WEEK)


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_taken_retention_of_offsets_ends_when_no_broker_sets_it(has_left):
    fs, others = SimFileSystem(1), running({OFFSETS: MONTH})
    defaults = await started(fs, others)
    body, _ = await defaults.respond(2, b"", memoryview(b""))
    assert cbor.decode(body) == [True, {OFFSETS: WEEK}], "otherwise brokers would keep it alive for each other"
    others.responses[2] = [(True, {OFFSETS: WEEK})]
    others.brokers[2].incarnation = 2
    if has_left:
        del others.brokers[2]
    await follow_until_changed(defaults, others)
    assert defaults.offsets_retention_ms == await offsets_ms(fs, others) == int(WEEK)


async def test_the_longest_retention_is_taken_and_remembered():
    fs = SimFileSystem(1)
    assert await start(fs, [{}, {AGE: MONTH}]) == await start(fs, [{}, {}]) == {AGE: MONTH}
    assert await start(fs, [{AGE: "-1"}, {AGE: MONTH}]) == await start(fs, [{AGE: MONTH}]) == {AGE: "-1"}
    assert await start(fs, [{AGE: MONTH}], explicit_topic_defaults=frozenset({AGE})) == {}


@pytest.mark.parametrize("key", ["min.compaction.lag.ms", "delete.retention.ms"])
async def test_the_longest_delay_of_compaction_is_taken(key):
    assert await start(SimFileSystem(1), [{key: "172800000"}, {key: MONTH}, {key: "259200000"}]) == {key: MONTH}


@pytest.mark.parametrize(("has_partitions", "policy"), [(True, ""), (False, "compact")])
async def test_another_brokers_compaction_deletes_no_stored_records(has_partitions, policy):
    fs, others = SimFileSystem(1), [{POLICY: "compact"}, {POLICY: "compact"}]
    assert await start(fs, others, has_partitions=has_partitions) == await start(fs, others) == {POLICY: policy}


@pytest.mark.parametrize("strategies", [("mine", "yours"), ("none", "mine"), ("mine", "none")])
async def test_a_new_broker_keeps_what_two_strategies_keep(strategies):
    others = [{STRATEGY: name} for name in strategies]
    assert await start(SimFileSystem(1), others, has_partitions=False) == {STRATEGY: "none"}


async def test_equal_brokers_cause_no_warning(caplog):
    values = {AGE: MONTH, OFFSETS: MONTH}
    await start(fs := SimFileSystem(1), [values])
    caplog.clear()
    await start(fs, [values])
    assert "another broker's value" not in caplog.text


async def test_a_start_waits_for_one_broker_with_complete_settings():
    others = Others([(False, {}), (False, {}), (True, {AGE: MONTH})], [None])
    assert (await started(SimFileSystem(1), others)).values == {AGE: MONTH}


async def test_a_start_waits_neither_for_starting_nor_for_fenced_brokers():
    others = Others([(False, {AGE: MONTH})], [None])
    others.brokers[3].fenced = True
    assert (await started(SimFileSystem(1), others)).values == {AGE: MONTH}


@pytest.mark.parametrize("key", [AGE, OFFSETS])
async def test_a_running_broker_asks_only_the_broker_that_has_restarted(key):
    others = running({}, {})
    defaults = await started(SimFileSystem(1), others)
    others.responses[3] = [None, (False, {}), (True, {key: MONTH})]
    others.brokers[3].incarnation = 2
    await follow_until_changed(defaults, others)
    assert (defaults.values | {OFFSETS: str(defaults.offsets_retention_ms)})[key] == MONTH
    assert others.calls == {2: 1, 3: 4}
