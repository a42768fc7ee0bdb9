"""A group's stored end is the result of its owner's lookup, whatever this broker has seen of the pause (O12)."""

from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from flyq.broker.monitoring.groups.assumed_starts import LOOKUP_WAIT_MS, SECOND_LOOKUP_MS, AssumedStarts
from flyq.broker.monitoring.groups.pause_starts import PauseStarts
from flyq.metadata.image.consumer_protocol import encode_assignment
from flyq.metadata.image.group_image import ClassicMember, GroupsImage, GroupState, MemberState, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import GroupsChanged
from flyq.model.ids import PartitionId
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.model.messages.group import Generation
from flyq.model.messages.pause import Pause
from flyq.model.request import Peer
from tests.support.metadata.groups import TOPIC, Cluster, G
from tests.support.seed import SEED

KEY = PartitionId(TOPIC, 0)
STORED_END, LOG_END = 3, 5
WITH_END = GroupState(ends=PersistentMap([(KEY, STORED_END)]))
PAUSED = GroupState(pauses=(Pause(0, 10**15, "", "", {"t": (0,)}),))
SUBSCRIBED = replace(PAUSED, members=PersistentMap([(b"a", MemberState(b"a", 1, {}, ("t",), 1, 1))]))


class Broker:
    """A broker's `AssumedStarts`. By default it is outside the ISR, and so knows only the metadata."""

    def __init__(self, *, in_sync=False):
        self.image, self.now_ms = Cluster().image, 0
        self.broker_id = self.image.partition(KEY).isr[0] if in_sync else 99
        self.restart()

    def restart(self):
        log = SimpleNamespace(log_start_offset=0, log_end_offset=STORED_END)
        partitions = SimpleNamespace(local=lambda partition: log, get=lambda partition: log)
        self.context = SimpleNamespace(
            broker_id=self.broker_id, partitions=partitions, image=lambda: self.image, wall_ms=lambda: self.now_ms
        )
        self.starts = AssumedStarts(self.context)

    def apply(self, group, *, as_snapshot=False):
        before, groups = self.image, PersistentMap([(G, group)] if group else [])
        self.image = MetadataImage(
            "c",
            topics_by_name=before.topics_by_name,
            topics_by_id=before.topics_by_id,
            groups=GroupsImage(99, (OffsetsPartition(0, 1, 1, groups=groups),)),
        )
        self.starts.changed(before, self.image, None if as_snapshot else (GroupsChanged(0, ((G, group),), 0, 0, 1),))

    def look_up(self, target=AT_LATEST, client="app"):
        offset = LOG_END if target == AT_LATEST else 0
        return self.starts.offset_listed(KEY, Peer("10.0.0.1:2", client_id=client), target, offset)


def owned_by(member_id, group=WITH_END):
    member = MemberState(member_id, 1, {KEY: 1}, ("t",), 1, 1, None, "app", "10.0.0.1:1")
    return replace(group, members=PersistentMap([(member_id, member)]))


@pytest.mark.parametrize("seed", range(SEED, SEED + 20))
async def test_each_owners_first_lookup_gets_the_stored_end(seed):
    random, broker = Random(seed), Broker()

    async def apply_with_faults(group):
        broker.apply(group, as_snapshot=random.random() < 0.3)
        if random.random() < 0.3:
            broker.restart()
        if random.random() < 0.5:
            await broker.starts.prune()
        broker.now_ms += random.choice([0, 10 * LOOKUP_WAIT_MS])

    for member_id in (b"a", b"b", b"c"):
        await apply_with_faults(WITH_END)
        await apply_with_faults(owned_by(member_id))
        assert broker.look_up(client="other") == LOG_END
        assert broker.look_up() == STORED_END
        broker.now_ms += SECOND_LOOKUP_MS + 1
        assert broker.look_up() == LOG_END


@pytest.mark.parametrize("as_snapshot", [False, True])
@pytest.mark.parametrize("group", [None, owned_by(b"a", GroupState())], ids=["deleted", "without the end"])
def test_an_end_that_is_no_longer_stored_has_no_effect(group, as_snapshot):
    broker = Broker()
    broker.apply(owned_by(b"a"))
    broker.apply(group, as_snapshot=as_snapshot)
    assert broker.look_up() == LOG_END


def test_a_lookup_long_after_the_owner_has_left_gets_the_logs_end():
    broker = Broker()
    broker.apply(owned_by(b"a"))
    broker.apply(WITH_END)
    broker.now_ms += LOOKUP_WAIT_MS + 1
    assert broker.look_up() == LOG_END


async def test_an_end_is_proposed_again_until_it_is_stored():
    broker, proposed = Broker(in_sync=True), []
    broker.starts.on_delay = lambda group_id, ends: proposed.append((group_id, ends))
    broker.apply(SUBSCRIBED)
    broker.apply(PAUSED)
    await broker.starts.prune()
    broker.apply(WITH_END)
    await broker.starts.prune()
    assert proposed == [(G, [(*KEY, STORED_END)])] * 2


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_member_that_gets_the_partition_again_gets_the_end_again(protocol):
    broker, group = Broker(), owned_by(b"a")
    if protocol == "classic":
        member = replace(group.members[b"a"], classic=ClassicMember((), encode_assignment({"t": [0]})))
        generation = Generation(1, "stable", b"consumer", b"range", b"a")
        group = replace(group, members=PersistentMap([(b"a", member)]), classic=generation)
        rebalance = [replace(group, classic=replace(generation, number=2))]
    else:
        rebalance = [replace(group, members=PersistentMap([(b"a", replace(group.members[b"a"], assigned={}))])), group]
    broker.apply(group)
    assert broker.look_up() == STORED_END
    broker.now_ms += SECOND_LOOKUP_MS + 1
    for state in rebalance:
        broker.apply(state)
    assert broker.look_up() == STORED_END


def test_a_start_from_before_the_pause_does_not_hide_a_subscription():
    broker, proposed = Broker(in_sync=True), []
    broker.starts.on_delay = lambda group_id, ends: proposed.append((group_id, ends))
    broker.starts.get(G, KEY).assigned_end = 1
    broker.apply(SUBSCRIBED)
    assert proposed == [(G, [(*KEY, STORED_END)])]


def test_a_paused_partition_that_a_member_still_has_gets_no_end():
    broker, proposed = Broker(in_sync=True), []
    broker.starts.on_delay = lambda group_id, ends: proposed.append((group_id, ends))
    broker.apply(owned_by(b"a", PAUSED))
    assert proposed == []


def test_a_pause_does_not_take_a_lookup_of_the_end_for_the_position_of_an_owner_with_a_stored_end():
    broker, proposed = Broker(), []
    broker.apply(group := owned_by(b"a"))
    broker.look_up(AT_EARLIEST)
    broker.restart()
    broker.look_up()  # as for a lag metric
    PauseStarts(broker.context, broker.starts, proposed.append).store(broker.image, G, group)
    assert proposed == []


def test_an_owner_that_starts_at_the_beginning_sees_the_logs_end():
    broker = Broker()
    broker.apply(owned_by(b"a"))
    assert (broker.look_up(AT_EARLIEST), broker.look_up()) == (0, LOG_END)
