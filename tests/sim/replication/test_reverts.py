"""Reverted disks (I23, I24): scripted outages in every order of restart, random faults, and mutants of the rules."""

from __future__ import annotations

from functools import partial
from itertools import permutations

import pytest

from flyq.metadata.commands.commands import CreateTopic, FenceBroker
from flyq.records import fingerprints
from flyq.replica import reconcile, steps
from flyq.replica.core import comparison
from flyq.replica.core.follower import Follower
from flyq.replica.core.leader import Leader
from flyq.replica.core.replica import Replica
from flyq.storage import tail_search
from flyq.storage.manager import LogManager
from tests.sim.replication.node import UP
from tests.sim.replication.producers import Request
from tests.sim.replication.reverts import RevertFaults, RevertWorld
from tests.sim.replication.run import run_reverts
from tests.support.mutation import Edit, FunctionEdit, check_detection
from tests.support.seed import FIRST

pytestmark = pytest.mark.slow

ORDERS = list(permutations((1, 2, 3)))
LATE = comparison.COMPARISON_SECONDS + 3
every_order = pytest.mark.parametrize("order", ORDERS, ids=str)


class Script:
    """Three brokers, of which each is by default the first replica of one partition."""

    def __init__(self, min_insync=2, replicas=()):
        self.world = world = RevertWorld(FIRST, 3)
        self.faults, self.nodes = RevertFaults(world), world.nodes
        for node in world.all_nodes:
            world.begin(node)
        world.elect()
        self.converge()
        configs = {"min.insync.replicas": str(min_insync)}
        if replicas:
            world.apply_command(CreateTopic("t", 3, len(replicas[0]), configs, replicas=replicas))
        else:
            world.apply_command(CreateTopic("t", 3, 3, configs))
        self.converge()
        self.write()

    def wait(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def converge(self):
        problems = self.faults.convergence_problems
        assert self.world.run_until(self.world.now + 30, lambda: not problems()), problems()
        self.wait(0.2)

    def send(self):
        clients = self.world.clients
        for partition in self.world.partitions():
            node = self.nodes.get(self.world.consensus.image.partition(partition).leader)
            if node is not None and node.state == UP:
                clients.number += 1
                clients.deliver(node, Request(clients.number, partition, -1, 1, b"<%d>" % clients.number))

    def write(self):
        expected = self.world.oracle.expected
        count = len(expected) + 3
        self.send()
        assert self.world.run_until(self.world.now + 5, lambda: len(expected) == count)

    def send_for(self, seconds):
        for _ in range(int(seconds / 0.1)):
            self.send()
            self.wait(0.1)

    def delete_all(self):
        for partition in self.world.partitions():
            leader = self.nodes[self.world.consensus.image.partition(partition).leader]
            self.world.clients.delete_at(leader, partition, everything=True)
        self.wait(0.5)

    def starts(self):
        return {node.log(p).log_start_offset for p in self.world.partitions() for node in self.world.all_nodes}

    def reports(self):
        return [text for node in self.world.all_nodes for text in node.manager.unacknowledged_tails]

    def checkpoint(self):
        self.wait(0.2)
        for node in self.world.all_nodes:
            if node.state == UP:
                node.manager.checkpoint()

    def assert_all_served(self):
        self.converge()
        assert not self.world.oracle.unserved()
        assert not any(node.fs.exists("/data/set-aside") for node in self.world.all_nodes)

    def assert_loss_reported(self):
        self.converge()
        assert self.world.oracle.unserved(), "the script lost nothing"
        self.faults.check_final_state()


@every_order
@pytest.mark.parametrize("gap", [0.05, 2.0])
@pytest.mark.parametrize(("min_insync", "checkpoint"), [(2, False), (2, True), (1, False), (3, False)])
def test_the_latest_log_leads_after_an_outage(order, gap, min_insync, checkpoint):
    script = Script(min_insync)
    snapshot = script.world.snapshot(script.nodes[2])
    script.write()
    if checkpoint:
        script.checkpoint()
    script.world.stop_all({broker: 1 + gap * place for place, broker in enumerate(order)})
    script.world.revert(script.nodes[2], snapshot)
    script.send_for(2 + 2 * gap)
    script.assert_all_served()


@every_order
def test_a_disk_from_a_clean_shutdown_does_not_lead(order):
    script = Script()
    script.world.clean_stop(script.nodes[2])
    snapshot = script.world.snapshot(script.nodes[2])
    script.converge()
    script.write()
    script.world.stop_all({broker: 1 + 0.3 * place for place, broker in enumerate(order)})
    script.world.revert(script.nodes[2], snapshot)
    script.assert_all_served()


def without_the_intact_broker(order, *, away=LATE, checkpoint=False, forget=False):
    reverted, stale, intact = order
    script = Script()
    snapshot = script.world.snapshot(script.nodes[reverted])
    script.world.die(script.nodes[stale], power=True, back_in=1000)
    script.wait(4)
    script.write()
    if checkpoint:
        script.checkpoint()
    script.world.stop_all({reverted: 0.1, stale: 0, intact: 3 + away})
    if forget:
        script.world.forget_metadata(snapshot.applied)
    script.world.revert(script.nodes[reverted], snapshot)
    script.world.begin(script.nodes[stale])
    return script


@every_order
def test_a_restarted_leader_waits_for_the_other_replicas(order):
    script = without_the_intact_broker(order, away=1.5)
    script.send_for(6)
    script.assert_all_served()


@every_order
@pytest.mark.parametrize("forget", [False, True])
def test_a_late_follower_takes_over_if_nothing_was_written(order, forget):
    without_the_intact_broker(order, forget=forget).assert_all_served()


@every_order
@pytest.mark.parametrize("checkpoint", [False, True])
@pytest.mark.parametrize("forget", [False, True])
def test_a_late_follower_reports_what_was_overwritten(order, checkpoint, forget):
    script = without_the_intact_broker(order, away=LATE + 3, checkpoint=checkpoint, forget=forget)
    script.wait(LATE + 2)
    script.write()
    script.assert_loss_reported()


def test_records_of_a_reused_leader_epoch_are_reported():
    script = Script()
    world = script.world
    snapshots = [world.snapshot(node) for node in world.all_nodes]
    for forget in (False, True):  # the same elections happen twice, and broker 3 has the records of the first time
        world.stop_all({1: 0.1, 2: 0.1, 3: 1000})
        if forget:
            world.forget_metadata(snapshots[0].applied)
            world.revert(script.nodes[1], snapshots[0])
            world.revert(script.nodes[2], snapshots[1])
        script.wait(LATE + 2)
        script.write()
        world.begin(script.nodes[3])
        script.converge()
    script.assert_loss_reported()


def test_a_broker_does_not_lead_an_epoch_that_its_log_already_has():
    script = Script(min_insync=1, replicas=[[1, 3]] * 3)
    world = script.world
    world.die(script.nodes[3], power=True, back_in=1000)
    script.wait(LATE)
    applied = len(world.consensus.committed)
    world.apply_command(FenceBroker(1, world.consensus.image.brokers[1].incarnation))  # it is unfenced and elected
    script.wait(LATE + 2)
    script.write()
    world.stop_all({1: 0.1, 2: 0.1, 3: 1000})
    world.forget_metadata(applied)  # broker 1's registration begins the same epoch again
    script.wait(LATE + 2)
    script.faults.heal()
    script.assert_loss_reported()


@pytest.mark.parametrize("down", [0.05, 4.0])
@pytest.mark.parametrize("min_insync", [1, 2, 3])
def test_one_failure_at_a_time_sets_nothing_aside(down, min_insync):
    script = Script(min_insync)
    world = script.world
    for partition in world.partitions() * 2:
        leader = world.nodes[world.consensus.image.partition(partition).leader]
        world.network.cut.add((leader.id, leader.id % 3 + 1))  # its last records reach only one follower
        script.send_for(0.2)
        world.die(leader, power=True, back_in=down)
        world.network.cut.clear()
        script.send_for(down + 0.5)
        script.assert_all_served()


@every_order
def test_an_outage_under_load_sets_nothing_aside(order):
    script = Script()
    script.world.network.cut.update({(1, 2), (2, 1), (2, 3)})
    script.send_for(0.3)
    script.world.stop_all({broker: 1 + 0.5 * place for place, broker in enumerate(order)})
    script.world.network.cut.clear()
    script.send_for(3)
    script.assert_all_served()


@pytest.mark.heavy
def test_random_reverts_erase_nothing():
    assert sum(run_reverts(seed).counts["disk reverted"] for seed in range(FIRST, FIRST + 6))


def overwrite_the_records_of_broker_3(script):
    """Revert brokers 1 and 2 by three records, and write others in two leader epochs. Broker 3 stays down."""
    world = script.world
    snapshots = {node: world.snapshot(node) for node in world.all_nodes if node.id != 3}
    for _ in range(3):
        script.write()
    script.checkpoint()
    for reverted in (snapshots, {}):
        world.stop_all({1: 0.1, 2: 0.1, 3: 1000})
        for node, snapshot in reverted.items():
            world.revert(node, snapshot)
        script.wait(LATE + 2)
        script.write()


def test_a_report_starts_where_the_logs_diverge_even_before_the_leaders_epoch():
    overwrite_the_records_of_broker_3(script := Script())
    script.world.begin(script.nodes[3])
    script.assert_loss_reported()


def test_a_report_covers_shared_records_until_they_are_replicated_again():
    script = Script()
    world, intact = script.world, script.nodes[3]
    snapshots = {node: world.snapshot(node) for node in world.all_nodes if node is not intact}
    script.write()
    overwrite_the_records_of_broker_3(script)
    world.io = 0.2  # so that the outage comes before the new log is flushed
    world.begin(intact)
    assert world.run_until(world.now + 30, lambda: intact.fs.exists("/data/set-aside"))
    world.stop_all({1: 0.1, 2: 0.1, 3: 0.1})
    for node, snapshot in snapshots.items():
        world.revert(node, snapshot)
    script.faults.heal()  # no replica is electable, so this forces a recovery
    script.assert_loss_reported()


@pytest.mark.parametrize("away", [0.5, LATE + 3])
@pytest.mark.parametrize("writes", [False, True])
def test_deleted_records_stay_deleted(away, writes):
    script = Script()
    world = script.world
    snapshots = {node: world.snapshot(node) for node in world.all_nodes if node.id != 3}
    script.delete_all()
    world.stop_all({1: 0.1, 2: 0.1, 3: away})
    for node, snapshot in snapshots.items():
        world.revert(node, snapshot)
    script.send_for(away + 1) if writes else script.wait(away + 1)
    script.assert_all_served()
    script.faults.check_final_state()
    assert script.starts() == {1}


@pytest.mark.parametrize(
    ("forget", "restarts"), [(False, 1), (True, 1), (True, 3)], ids=["new epoch", "reused epoch", "earlier epoch"]
)
def test_a_diverged_follower_deletes_nothing(forget, restarts):
    """The same offsets are written twice, and broker 3 has deleted the first records.

    With several `restarts`, those have the later epoch whichever broker registers first.
    """
    script = Script()
    world = script.world

    def restart_without_broker_3(snapshots=()):
        world.stop_all({1: 0.1, 2: 0.1, 3: 1000})
        if snapshots and forget:
            world.forget_metadata(snapshots[0].applied)
        for node, snapshot in zip(world.all_nodes, snapshots, strict=False):
            world.revert(node, snapshot)
        script.wait(LATE + 2)

    snapshots = [world.snapshot(script.nodes[broker]) for broker in (1, 2)]
    if forget:  # the same elections happen twice
        for _ in range(restarts):
            restart_without_broker_3()
    script.write()
    world.begin(script.nodes[3])
    script.converge()
    script.delete_all()
    restart_without_broker_3(snapshots)
    earlier = set(world.oracle.expected)
    script.write()
    for _ in range(restarts):
        restart_without_broker_3()  # a leader considers only deletions from before its epoch
    world.begin(script.nodes[3])
    script.converge()
    kept = world.oracle.reported()  # if broker 3 has a later epoch, it takes over
    assert kept if restarts > 1 else world.counts["log start refused"]
    for value in set(world.oracle.expected) - earlier - kept:
        partition, offset = world.oracle.expected[value]
        assert all(node.log(partition).log_start_offset <= offset for node in world.all_nodes), f"{value} is deleted"


def test_a_deletion_that_cannot_be_verified_is_reported():
    script = Script()
    world = script.world
    snapshots = {node: world.snapshot(node) for node in world.all_nodes if node.id != 3}
    script.write()
    script.delete_all()
    world.stop_all({1: 0.1, 2: 0.1, 3: LATE + 3})
    for node, snapshot in snapshots.items():
        world.revert(node, snapshot)
    script.send_for(LATE + 2)
    script.wait(2)
    script.faults.check_final_state()
    assert script.starts() == {0}
    assert sum("below offset 2 were deleted" in text for text in script.reports()) == 3


def test_a_resent_tail_does_not_end_the_report_of_a_deletion():
    script = Script(replicas=[[3, 1, 2]] * 3)
    world = script.world
    snapshots = {node: world.snapshot(node) for node in world.all_nodes if node.id != 3}
    script.write()
    script.delete_all()
    for node in snapshots:
        world.die(node, power=True, back_in=1000)
    for partition in world.partitions():
        world.clients.send_idempotent(partition, attempts=30)
    script.wait(0.2)
    world.die(script.nodes[3], power=True, back_in=1000)
    for node, snapshot in snapshots.items():
        world.revert(node, snapshot)
        world.begin(node)
    script.send_for(LATE + 2)
    world.begin(script.nodes[3])
    script.converge()
    script.faults.check_final_state()
    assert script.starts() == {0}
    assert len(script.reports()) == 3


def outage_with_a_late_boot(attempts):
    """Broker 1 has a batch of each partition that it leads, which was never replicated."""
    script = Script()
    world = script.world
    for broker in (2, 3):
        world.die(script.nodes[broker], power=True, back_in=0.5)
    for partition in world.partitions():
        world.clients.send_idempotent(partition, attempts)
    script.wait(0.2)
    world.die(script.nodes[1], power=True, back_in=1000)
    script.wait(LATE + 2)
    script.write()
    world.begin(script.nodes[1])
    script.converge()
    script.faults.check_final_state()
    assert script.nodes[1].fs.exists("/data/set-aside")
    return script


def test_a_tail_that_its_producer_sent_again_is_not_reported():
    script = outage_with_a_late_boot(attempts=20)
    assert not script.reports()
    script.delete_all()
    script.world.stop_all({1: 0.1, 2: 0.1, 3: 0.1})
    script.converge()
    assert not script.reports()


def test_a_tail_that_was_not_sent_again_is_reported():
    assert outage_with_a_late_boot(attempts=1).reports()


def random_faults():
    for seed in range(100_000, 100_100):
        run_reverts(seed)


_overwritten = partial(test_a_late_follower_reports_what_was_overwritten, ORDERS[0], forget=False)
MUTANTS = {
    "B1: a leader reuses an epoch of its log": (
        FunctionEdit(reconcile._would_reuse_epoch, "return has_followers", "return False"),
        test_a_broker_does_not_lead_an_epoch_that_its_log_already_has,
    ),
    "L13: a restarted leader serves at once": (
        Edit(Leader, "begin", "elif self._store.compared", "elif True"),
        partial(test_a_restarted_leader_waits_for_the_other_replicas, ORDERS[0]),
    ),
    "L14: a follower is never ahead": (
        FunctionEdit(comparison.is_ahead, "return epoch >=", "return False and epoch >="),
        partial(test_a_late_follower_takes_over_if_nothing_was_written, ORDERS[0], False),
    ),
    "L16: a leader ignores its followers' log start offsets": (
        Edit(Leader, "acknowledged", "if has_later_start and sender", "if False and sender"),
        random_faults,
    ),
    "L16: a leader trusts any log start offset": (
        FunctionEdit(steps._move_start, "if step.fingerprint != NONE and", "if False and"),
        partial(test_a_diverged_follower_deletes_nothing, False, 1),
    ),
    "L16: a fingerprint covers only offsets and the leader epoch": (
        FunctionEdit(fingerprints.start_fingerprint, '_digest(header, batch, b"%d" % log_start)[:7]', "batch[12:16]"),
        partial(test_a_diverged_follower_deletes_nothing, True, 1),
    ),
    "F8: a diverged log is discarded below the leader's log start": (
        Edit(Follower, "_handle_divergence", "if self._doubts_leader and", "if False and"),
        partial(test_a_diverged_follower_deletes_nothing, True, 3),
    ),
    "F9: deleted records are not compared": (
        Edit(Follower, "_must_compare_start", "if self._store.settled or", "if True or"),
        partial(test_a_diverged_follower_deletes_nothing, True, 1),
    ),
    "F10: any batch counts as the tail's": (
        Edit(tail_search.TailSearch, "advance", "discard(retry_fingerprint(batch))", "clear()"),
        partial(_overwritten, checkpoint=False),
    ),
    "F5: a report starts at the stale tail": (
        Edit(Follower, "_try_apply_push", " and stale_offset >= log.high_watermark", ""),
        test_a_report_starts_where_the_logs_diverge_even_before_the_leaders_epoch,
    ),
    "F5: a report is narrowed at once": (
        Edit(Follower, "_set_aside", "SetAside(start if", "SetAside(offset if"),
        test_a_report_covers_shared_records_until_they_are_replicated_again,
    ),
    "F8: tails are not kept": (
        FunctionEdit(steps._truncate, "if step.keep", "if False"),
        partial(_overwritten, checkpoint=False),
    ),
    "F8: a whole log is not reported": (
        Edit(LogManager, "set_aside", "report_from is not None", "False"),
        partial(_overwritten, checkpoint=True),
    ),
    "F8: restarts are accepted at startup": (
        Edit(Replica, "__init__", "if not log.log_end_offset", "if True"),
        partial(_overwritten, checkpoint=False),
    ),
    "F8: restarts are never accepted": (
        Edit(Replica, "_accept_restarts", "not self.state.elr", "False"),
        partial(test_one_failure_at_a_time_sets_nothing_aside, 4.0, 2),
    ),
    "F9: equal epochs are trusted": (
        Edit(Follower, "batch_compared", "next_offset, differs", "next_offset, False"),
        test_records_of_a_reused_leader_epoch_are_reported,
    ),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_detected(name):
    edit, check = MUTANTS[name]
    with edit.applied(), pytest.raises(AssertionError) as failure:
        check()
    check_detection(failure.value)


def test_every_replica_notices_a_takeover_with_a_reused_leader_epoch():
    script = Script()
    world = script.world
    snapshots = [world.snapshot(node) for node in world.all_nodes]
    world.stop_all({1: 0.1, 2: 0.5, 3: 1000})
    script.wait(LATE + 2)
    script.write()
    script.write()
    world.begin(script.nodes[3])
    script.converge()
    world.stop_all({1: 0.1, 2: 0.5, 3: 1000})
    world.forget_metadata(snapshots[0].applied)
    world.revert(script.nodes[1], snapshots[0])
    world.revert(script.nodes[2], snapshots[1])
    script.wait(LATE + 2)
    script.write()
    world.stop_all({1: 0.1, 2: 0.5, 3: 1000})  # the next leaders write nothing, so the longer log can take over
    script.wait(LATE + 2)
    world.begin(script.nodes[3])
    script.assert_loss_reported()
