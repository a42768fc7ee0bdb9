"""Raft on real processes, TLS and files: no confirmed command is lost, none is applied twice, all states are equal."""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
from collections.abc import Awaitable, Callable

import pytest

from tests.support.raft.cluster import Load, NodeUnavailable, RaftCluster
from tests.support.raft.faults import FAST, JOURNAL, SNAPSHOT, LinkFaults, member

pytestmark = pytest.mark.slow

ClusterOf = Callable[..., Awaitable[RaftCluster]]
LONG_TIMEOUTS = {**FAST, "election_min_ms": 2000, "election_max_ms": 2500, "lease_ms": 1800, "fallback_ms": 2400}
"""For tests that assert an unchanged term: a short stall of the leader or of a proxy must not cause an election."""
SHORT_TIMEOUTS = {
    "election_min_ms": 300, "election_max_ms": 450, "lease_ms": 280, "fallback_ms": 350, "heartbeat_ms": 30,
}  # fmt: skip
"""Where one more election, because the machine is busy, harms nothing that is shown."""


async def test_a_cluster_agrees_and_a_restart_keeps_it(cluster_of: ClusterOf) -> None:
    cluster = await cluster_of(raft=FAST, snapshot_bytes=50_000)
    load = Load(cluster)
    load.start()
    await load.confirm(3000)
    await load.stop()
    before = await load.check()
    codes = [await node.stop() for node in cluster.nodes]
    assert codes == [0, 0, 0]
    await cluster.start()
    after = await load.check()
    assert (after["count"], after["digest"]) == (before["count"], before["digest"])
    statuses = [await node.call("status") for node in cluster.nodes]
    assert all(status["base_index"] > 0 for status in statuses)


@pytest.mark.extended_except("leader", "all")
@pytest.mark.parametrize("victim_role", ["leader", "follower", "all"])
async def test_kill_9(cluster_of: ClusterOf, victim_role: str) -> None:
    cluster = await cluster_of(raft=SHORT_TIMEOUTS, snapshot_bytes=40_000)
    load = Load(cluster)
    load.start()
    await load.confirm(300)
    for _ in range(4):
        leader = await cluster.leader()
        victims = {
            "leader": [leader],
            "follower": [cluster.nodes[(leader.node_id + 1) % 3]],
            "all": cluster.nodes,
        }[victim_role]
        await asyncio.gather(*(node.kill() for node in victims))
        if victim_role != "all":
            await load.confirm(200)  # two go on
        await cluster.start(victims)
        await load.confirm(200)
    await load.stop()
    await load.check()


@pytest.mark.extended
async def test_repeated_kills(cluster_of: ClusterOf) -> None:
    """Random victims at random moments, mostly before an election is over; one or more at once, under load and with
    many snapshots."""
    rng = random.Random(11)
    cluster = await cluster_of(raft=SHORT_TIMEOUTS, snapshot_bytes=20_000)
    load = Load(cluster, width=32)
    load.start()
    for _ in range(8):
        await asyncio.sleep(rng.uniform(0.03, 0.3))
        victims = rng.sample(cluster.nodes, rng.choice([1, 1, 2, 3]))
        await asyncio.gather(*(node.kill() for node in victims))
        await asyncio.sleep(rng.uniform(0.0, 0.18))
        await cluster.start(victims)
        if rng.random() < 0.5:
            await load.confirm(50)
    await load.confirm(200)
    await load.stop()
    await load.check()


@pytest.mark.parametrize("victim_role", ["leader", "follower"])
async def test_a_paused_node_resumes_without_disrupting_the_cluster(cluster_of: ClusterOf, victim_role: str) -> None:
    cluster = await cluster_of(raft=LONG_TIMEOUTS)
    load = Load(cluster)
    load.start()
    await load.confirm(200)
    leader = await cluster.leader()
    victim = leader if victim_role == "leader" else cluster.nodes[(leader.node_id + 1) % 3]
    victim.pause()
    await load.confirm(200)
    new = await cluster.leader(excluding=victim.node_id)
    term = (await new.call("status"))["term"]
    await asyncio.sleep(3.0)  # and an election before: the victim's own timers are far behind
    victim.resume()
    await load.confirm(200)
    await load.stop()
    await load.check()
    status = await victim.call("status")
    assert status["term"] == term, "the one that slept called an election"
    assert not status["leads"] or victim_role == "follower"
    assert (await victim.call("stalls"))["count"] >= 1


async def test_a_stopped_leader_hands_over_at_once(cluster_of: ClusterOf) -> None:
    """RF8: faster than any election timeout."""
    cluster = await cluster_of(raft={**FAST, "election_min_ms": 4000, "election_max_ms": 5000, "fallback_ms": 5000})
    leader = await cluster.leader()
    await leader.call("propose", command=1)
    loop = asyncio.get_running_loop()
    started = loop.time()
    assert await leader.stop() == 0
    await cluster.leader()
    assert loop.time() - started < 3.5


TERM = [
    ("append", "/term.tmp", 1, "half"),
    ("sync", "/term.tmp", 1, "before"),
    ("rename", "/term", 1, "before"),
    ("rename", "/term", 1, "after"),
]


REJOIN = [
    ("rename", "/term", 1, "before"),
    ("rename", "/term", 2, "after"),  # the vote is spent
    ("append", "/snapshot.tmp", 1, "half"),  # the leader's
    ("rename", "/snapshot", 1, "after"),
    ("rename", "/marker", 1, "before"),
    ("rename", "/marker", 1, "after"),
]


@pytest.mark.heavy
@pytest.mark.parametrize("steps", [JOURNAL, SNAPSHOT, TERM, REJOIN], ids=["journal", "snapshot", "term", "rejoin"])
async def test_kill_9_at_each_step(cluster_of: ClusterOf, steps: list[tuple[str, str, int, str]]) -> None:
    """The victim dies inside the step, by its own SIGKILL; then it starts over from what that left."""
    cluster = await cluster_of(raft={**SHORT_TIMEOUTS, "tail_bytes": 1000}, snapshot_bytes=15_000)
    load = Load(cluster)
    load.start()
    await load.confirm(300)
    for operation, suffix, nth, when in steps:
        leader = await cluster.leader()
        victim = cluster.nodes[(leader.node_id + 1) % 3]
        await victim.stop()
        if steps is REJOIN:
            victim.wipe()
        kill = {"operation": operation, "suffix": suffix, "nth": nth, "when": when}
        await victim.launch(kill=kill)
        if steps is TERM:
            with contextlib.suppress(NodeUnavailable):
                await victim.ready()
            await leader.stop()  # hands over: a new term for all
        assert await victim.wait_for_exit() == -signal.SIGKILL, f"{kill} never came"
        await cluster.start([node for node in cluster.nodes if not node.running])
        await load.confirm(50)
        await member(victim)
    await load.stop()
    await load.check()


# -- cuts -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cut", ["both ways", "receives", "sends"])
async def test_an_isolated_leader(cluster_of: ClusterOf, cut: str) -> None:
    cluster = await cluster_of(start=False, raft=SHORT_TIMEOUTS)
    async with LinkFaults(cluster) as link_faults:
        await cluster.start(initialise=True)
        load = Load(cluster)
        load.start()
        await load.confirm(200)
        old = await cluster.leader()
        await link_faults.isolate(old.node_id, receives=cut == "receives", sends=cut == "sends")
        new = await cluster.leader(excluding=old.node_id)
        await load.confirm(200)
        assert link_faults.stalled_bytes > 0, "the cut took no effect"
        assert new is not old
        assert not (await old.call("status"))["leads"]
        await link_faults.heal()
        await load.confirm(200)
        await load.stop()
        await load.check()


async def test_a_node_that_was_isolated_for_long_starts_no_election(cluster_of: ClusterOf) -> None:
    """PreVote (RF8): the term is what it was, before and after, although that node is quicker than the others to call
    elections."""
    cluster = await cluster_of(start=False, raft=LONG_TIMEOUTS)
    async with LinkFaults(cluster) as link_faults:
        await cluster.start(initialise=True)
        leader = await cluster.leader()
        away = cluster.nodes[(leader.node_id + 1) % 3]
        term = (await leader.call("status"))["term"]
        await away.stop()
        await away.start(raft={**FAST, "election_min_ms": 200, "election_max_ms": 320, "lease_ms": 180})
        await cluster.equal_states()
        await link_faults.isolate(away.node_id)
        load = Load(cluster)
        load.start()
        await asyncio.sleep(1.3)  # four of its election timeouts, or more
        assert (await away.call("status"))["term"] == term
        await link_faults.heal()
        await load.confirm(100)
        await load.stop()
        await load.check()
        assert (await leader.call("status"))["term"] == term
        assert await cluster.leader() is leader


# -- disks ------------------------------------------------------------------------------------------------


async def test_a_wiped_node_rejoins(cluster_of: ClusterOf) -> None:
    """RF18: it takes no part before it has all that it may have promised, then it counts again."""
    cluster = await cluster_of(raft=SHORT_TIMEOUTS, snapshot_bytes=30_000)
    load = Load(cluster)
    load.start()
    await load.confirm(1500)
    for _ in range(3):
        leader = await cluster.leader()
        victim = cluster.nodes[(leader.node_id + 1) % 3]
        await victim.kill()
        victim.wipe()
        await victim.start()
        await load.confirm(200)
        await member(victim)
        third = cluster.nodes[3 - leader.node_id - victim.node_id]
        await third.kill()
        await load.confirm(100)  # so the one that was wiped counts
        await third.start()
    await load.stop()
    await load.check()


async def test_two_wiped_of_three_do_not_decide(cluster_of: ClusterOf) -> None:
    """The node that has the committed entries is down: no node may act as if there were none."""
    cluster = await cluster_of(raft=SHORT_TIMEOUTS)
    load = Load(cluster)
    load.start()
    await load.confirm(200)
    await load.stop()
    for node in cluster.nodes:
        await node.kill()
    for node in cluster.nodes[:2]:
        node.wipe()
    await cluster.start(cluster.nodes[:2])
    with pytest.raises(TimeoutError):
        await cluster.leader(timeout=1.4)  # three election timeouts, or more
    for node in cluster.nodes[:2]:
        assert not (await node.call("status"))["full_member"]


@pytest.mark.parametrize("name", ["journal", "term", "snapshot"])
@pytest.mark.parametrize("damage", ["missing", "flipped"])
async def test_a_damaged_file_refuses_to_start(cluster_of: ClusterOf, name: str, damage: str) -> None:
    cluster = await cluster_of(raft=FAST)
    leader = await cluster.leader()
    for number in range(1, 50):
        await leader.call("propose", command=number)
    victim = cluster.nodes[(leader.node_id + 1) % 3]
    await cluster.equal_states()
    await victim.call("snapshot")
    await victim.stop()
    file = victim.directory / "raft" / name
    if damage == "missing":
        file.unlink()
    else:
        data = bytearray(file.read_bytes())
        data[len(data) // 2] ^= 1
        file.write_bytes(data)
    with pytest.raises(NodeUnavailable, match=rf"{name}.*(move|stop)"):
        await victim.start()


async def test_a_directory_of_another_node_is_refused(cluster_of: ClusterOf) -> None:
    cluster = await cluster_of(raft=FAST)
    await cluster.leader()
    for node in cluster.nodes:
        await node.stop()
    cluster.nodes[0].directory.rename(cluster.directory / "aside")
    cluster.nodes[1].directory.rename(cluster.nodes[0].directory)
    with pytest.raises(NodeUnavailable, match="belongs to node 1"):
        await cluster.nodes[0].start()
