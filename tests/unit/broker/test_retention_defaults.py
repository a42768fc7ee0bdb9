"""Which values a broker takes from the others for the retention settings that it omits."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from flyq.broker import retention_defaults
from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.settings import BrokerSettings
from flyq.model import cbor
from flyq.model.errors import BrokerUnreachable
from flyq.model.releases import outdated_peer_text
from flyq.storage.files.checked_file import read_checked, write_checked
from tests.support.storage.sim_filesystem import SimFileSystem

WEEK, MONTH = "604800000", "2592000000"
SIZE = "retention.bytes"
AGE, POLICY, STRATEGY, OFFSETS = "retention.ms", "cleanup.policy", "retention.strategy", "offsets.retention.ms"


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(retention_defaults, "_RETRY_SECONDS", 0)
    monkeypatch.setattr(retention_defaults, "_FOLLOW_SECONDS", 0)


class Others:
    """Brokers 2 and up, which respond as 0.11.0 does.

    Each gives its responses in turn and repeats the last; None means that it is unreachable.
    """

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
    body, _ = await defaults.respond(2, cbor.encode([]), memoryview(b""))
    assert cbor.decode(body) == [True, {OFFSETS: WEEK}], "otherwise brokers would keep it alive for each other"
    others.responses[2] = [(True, {OFFSETS: WEEK})]
    others.brokers[2].incarnation = 2
    if has_left:
        del others.brokers[2]
    await follow_until_changed(defaults, others)
    assert defaults.offsets_retention_ms == await offsets_ms(fs, others) == int(WEEK)


async def test_the_longest_current_retention_is_taken():
    fs = SimFileSystem(1)
    assert await start(fs, [{AGE: "-1"}, {AGE: MONTH}]) == {AGE: "-1"}
    assert await start(fs, [{}, {AGE: MONTH}]) == {AGE: MONTH}
    assert await start(fs, [{}, {}]) == {}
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


async def test_each_broker_of_an_unsupported_release_is_logged_once(caplog):
    others = Others([(False, {})], [None, None, (True, {}, {})])
    await started(SimFileSystem(1), others)
    assert others.calls[2] > 1
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == [outdated_peer_text(2)]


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


class Cluster:
    """Three brokers that ask each other. `values` leaves out the default retention of offsets."""

    def __init__(self):
        self.disks = {n: SimFileSystem(n) for n in (1, 2, 3)}
        self.brokers = {n: SimpleNamespace(fenced=True, incarnation=0) for n in self.disks}
        self.running = {}

    async def call(self, peer, method, body, timeout):
        if peer not in self.running:
            raise BrokerUnreachable("no connection")
        return await self.running[peer].respond(0, body, memoryview(b""))

    def stop(self, *brokers):
        for n in brokers:
            self.running.pop(n, None)
            self.brokers[n].fenced = True

    async def start(self, n, configured=(), *, wiped=False, settles=True):
        self.stop(n)
        if wiped:
            self.disks[n] = SimFileSystem(n)
        self.brokers[n] = SimpleNamespace(fenced=False, incarnation=self.brokers[n].incarnation + 1)
        log = dict(configured)
        settings = {"offsets_retention_ms": int(log.pop(OFFSETS, WEEK)), "broker_id": n, "topic_defaults": log}
        self.running[n] = await started(self.disks[n], self, has_partitions=not wiped, **settings)
        if settles:
            await self.settle(*self.running)

    async def settle(self, *brokers):
        """Let each of the brokers ask the others once."""
        for n in brokers:
            with patch.object(asyncio, "sleep", AsyncMock(side_effect=[None, EOFError])), pytest.raises(EOFError):
                await self.running[n].follow(self, lambda: self, lambda: None)

    def values(self, n):
        offsets = str(self.running[n].offsets_retention_ms)
        return self.running[n].values | ({} if offsets == WEEK else {OFFSETS: offsets})


async def cluster_of(*configured):
    cluster = Cluster()
    for n, settings in enumerate(configured, 1):
        await cluster.start(n, settings)
    return cluster


KEEPING = [
    ({AGE: MONTH}, {AGE: MONTH}),
    ({AGE: "-1", SIZE: "1000"}, {AGE: "-1", SIZE: "1000"}),
    ({POLICY: "compact"}, {POLICY: ""}),
    ({STRATEGY: "mine"}, {STRATEGY: "none"}),
    ({"delete.retention.ms": MONTH}, {"delete.retention.ms": MONTH}),
    ({OFFSETS: MONTH}, {OFFSETS: MONTH}),
]


@pytest.mark.parametrize(("configured", "taken"), KEEPING)
@pytest.mark.parametrize("missed", [False, True], ids=["running", "down"])
async def test_no_taken_value_outlives_its_origin(configured, taken, missed):
    cluster = await cluster_of(configured, {}, {})
    assert cluster.values(2) == cluster.values(3) == taken
    if missed:
        cluster.stop(3)
    await cluster.start(1)
    cluster.stop(1)
    if missed:
        await cluster.start(3)
    assert cluster.values(2) == cluster.values(3) == {}
    cluster.stop(2, 3)
    await cluster.start(3)
    assert cluster.values(3) == {}


@pytest.mark.parametrize(("configured", "taken"), KEEPING)
async def test_a_value_applies_while_its_origin_is_down(configured, taken):
    cluster = await cluster_of({}, {}, {})
    cluster.stop(3)
    await cluster.start(1, configured)
    cluster.stop(1, 2)
    await cluster.start(3)
    await cluster.start(2)
    assert cluster.values(2) == taken, "from its disk"
    await cluster.start(3)
    assert cluster.values(3) == taken, "from broker 2"
    cluster.stop(2)
    await cluster.start(3)
    assert cluster.values(3) == taken


async def test_a_running_broker_learns_of_an_origin_that_stopped_before_it_was_asked():
    cluster = await cluster_of({}, {}, {})
    await cluster.start(1, {AGE: MONTH}, settles=False)
    await cluster.settle(2)
    cluster.stop(1)
    await cluster.settle(3)
    assert cluster.values(3) == {AGE: MONTH}


@pytest.mark.parametrize(
    ("first", "second", "size"),
    [
        ({AGE: "-1", SIZE: "10"}, {AGE: MONTH, SIZE: "20"}, "20"),
        ({AGE: "-1", SIZE: "10"}, {AGE: MONTH}, None),
        ({AGE: "-1", SIZE: "10"}, {AGE: "1000"}, None),
        ({AGE: "-1", SIZE: "10", POLICY: "compact"}, {}, None),
        ({AGE: "1000", SIZE: "10"}, {SIZE: "10"}, None),
    ],
)
async def test_a_size_limit_is_taken_only_with_a_longer_retention_and_if_no_broker_keeps_more(first, second, size):
    assert (await cluster_of(first, second, {})).values(3).get(SIZE) == size


async def test_a_size_limit_deletes_nothing_that_a_broker_sets_remembers_or_may_have_set():
    limited = {AGE: "-1", SIZE: "10"}
    assert (await cluster_of(limited, {})).values(2) == {AGE: "-1"}, "broker 3 has never responded"
    assert (await cluster_of(limited, {}, {SIZE: "5"})).values(3) == {AGE: "-1", SIZE: "5"}
    cluster = await cluster_of(limited, {AGE: MONTH}, {})
    await cluster.start(2)
    assert cluster.values(2) == cluster.values(3) == {AGE: "-1"}


@pytest.mark.parametrize(("second", "kept"), [({AGE: MONTH}, {AGE: MONTH}), ({}, {})])
async def test_an_empty_disk_takes_only_what_all_the_others_remember(second, kept):
    cluster = await cluster_of({AGE: MONTH}, second, {})
    for n in (1, 2):
        await cluster.start(n)
    for wiped in (True, False):
        await cluster.start(3, wiped=wiped)
        assert cluster.values(3) == kept and cluster.values(1) == {AGE: MONTH}


async def test_the_files_of_0_11_0_keep_their_values_and_stay_readable_for_it():
    cluster = Cluster()
    (fs := cluster.disks[1]).make_dirs("/data")
    files = {
        ("/data/retention-defaults", b"FQRD"): {AGE: "-1"},
        ("/data/offsets-retention", b"FQOR"): [[2, int(MONTH)]],
    }
    for file, contents in files.items():
        write_checked(fs, *file, contents)
    await cluster.start(1)
    await cluster.start(3)
    assert (cluster.values(1), cluster.values(3)) == ({AGE: "-1", OFFSETS: MONTH}, {OFFSETS: MONTH})
    assert {file: read_checked(fs, *file) for file in files} == files
    await cluster.start(2)
    assert cluster.values(1) == {AGE: "-1"}


async def test_a_broker_of_0_11_0_is_told_the_values_in_effect():
    cluster = await cluster_of({AGE: "-1", SIZE: "10"}, {}, {})
    body, _ = await cluster.call(2, None, cbor.encode([]), 1)
    assert cbor.decode(body) == [True, {AGE: "-1", OFFSETS: WEEK}]
