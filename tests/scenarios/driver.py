"""Run a replication scenario: a script with one command per line.

Scenarios use the production state machines, real logs on simulated disks, and a network that is reliable by default.

    brokers N                         start N brokers
    topic rf=3 m=2 flush=group        create topic `t` with one partition
    send VALUE [acks=all|1|0] [to B]  send one record to the leader in the metadata, or to broker B
    run SECONDS                       advance the clock
    kill B / power B / start B / stop B
    pause B / resume B                SIGSTOP and SIGCONT
    cut A B / cut A > B / heal        cut a link in both directions or in one; restore all links
    raft B                            make B the Raft leader (the seed picks the initial one)
    stall B / unstall B               suspend and resume the delivery of committed metadata to B
    hold B / release B                suspend and resume the completion of B's disk operations
    fence B / resign / prefer / recover B / config KEY=VALUE / delete N / damage B / scrub B
    propose-isr B...                  a delayed ISR proposal from the leader, with the epochs saved by `remember`
    remember                          save the current epochs for `propose-isr`
    expect acked VALUE... | failed VALUE | refused VALUE ERROR | pending VALUE...
    expect leader B|none | isr B... | elr B... | epoch N
    expect log B VALUE... | end B N | hw B N | start B N | same | down B | damaged B
    expect reads B VALUE...           the values that a consumer reads from B

`#` starts a comment. The simulation's oracle checks all invariants after every command.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from flyq.metadata.commands.commands import (
    AlterIsr,
    AlterTopicConfigs,
    Command,
    CreateTopic,
    ElectPreferred,
    FenceBroker,
    IsrProposal,
    PartitionAtEpoch,
    Resign,
    UncleanRecover,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.image.image import PartitionState
from flyq.model.errors import CorruptLog, FlyqError
from flyq.model.ids import PartitionId
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.records.reader import read_records
from flyq.replica.core.outputs import WriteOutcome
from tests.sim.replication.node import UP, Node
from tests.sim.replication.world import World

ACKS = {"all": -1, "1": 1, "0": 0}
NEVER = 1e9


class HeldNode(Node):
    """A broker whose disk operations can be suspended."""

    held = False

    def next_job(self, process_number: int, partition: PartitionId) -> None:
        if self.held:
            self.world.after(0.01, self.next_job, process_number, partition)
        else:
            super().next_job(process_number, partition)

    def run_sync(self, process_number: int, partition: PartitionId, step: Any) -> None:
        if self.held:
            self.world.after(0.01, self.run_sync, process_number, partition, step)
        else:
            super().run_sync(process_number, partition, step)


class ScenarioClients:
    """Replaces the simulation's clients, and records the outcome of each value."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.responses: dict[str, WriteOutcome] = {}
        self.refused: dict[str, FlyqError] = {}
        self.deleted: list[WriteOutcome] = []

    def send(self, node: Node, partition: PartitionId, value: str, acks: int) -> None:
        batch = encode_batch([1], None, [value.encode()])
        try:
            assert node.engine is not None, f"broker {node.id} is not up"
            batches = [(0, parse_header(batch))]
            node.engine.produce(partition, (value, acks), memoryview(batch), batches, acks, node.now())
        except FlyqError as error:
            self.refused[value] = error
        node.flush_outputs()
        self.world.check_node(node)

    def committed(self, command: Command, reply: Reply) -> None:
        """Do nothing: scenario clients propose no metadata commands."""

    def on_response(self, node: Node, response: WriteOutcome) -> None:
        if response.request is None or isinstance(response.request, str):
            self.deleted.append(response)
            return
        value, acks = response.request
        self.responses[value] = response
        if acks == -1 and response.error is None:
            oracle, partition = self.world.oracle, self.world.partitions()[0]
            oracle.acknowledged(node, partition, value, response.base_offset, response.next_offset, value.encode())


class Scenario:
    """Runs one script."""

    def __init__(self) -> None:
        self.world: World
        self.clients: ScenarioClients
        self.remembered: PartitionState

    def play(self, path: Path) -> None:
        """Run every line. An `AssertionError` names the failing line."""
        for number, line in enumerate(path.read_text().splitlines(), 1):
            words = line.partition("#")[0].split()
            if not words:
                continue
            try:
                self.do(words[0].replace("-", "_"), words[1:])
            except AssertionError as error:
                trace = self.world.format_trace(40) if hasattr(self, "world") else ""
                raise AssertionError(f"{path.name}:{number}: {line.strip()}\n{error}\n{trace}") from error

    def do(self, name: str, words: list[str]) -> None:
        command: Callable[[list[str]], None] = getattr(self, f"do_{name}")
        command(words)
        if name not in ("brokers", "expect"):
            for node in self.world.nodes.values():
                self.world.check_node(node)
            self.world.oracle.check_all()

    # -- set-up -------------------------------------------------------------------------------------------------

    def do_brokers(self, words: list[str]) -> None:
        self.world = world = World(1, int(words[0]), HeldNode)
        self.clients = world.clients = ScenarioClients(world)  # type: ignore[assignment]
        for node in world.nodes.values():
            world.begin(node)
        world.elect()
        assert world.run_until(5.0, lambda: all(n.state == UP for n in world.nodes.values()))

    def do_topic(self, words: list[str]) -> None:
        options = dict(word.split("=") for word in words)
        configs = {"flush.policy": options.get("flush", "group"), "min.insync.replicas": options.get("m", "2")}
        configs["segment.bytes"] = options.get("segment", "65536")
        self.world.propose(0, CreateTopic("t", 1, int(options.get("rf", "3")), configs))
        self.do_run(["0.5"])

    # -- load and time --------------------------------------------------------------------------------------------

    def do_send(self, words: list[str]) -> None:
        value, acks, node = words[0], -1, None
        for index, word in enumerate(words):
            if word.startswith("acks="):
                acks = ACKS[word[5:]]
            if word == "to":
                node = self.node(words[index + 1])
        if node is None:
            assert self.state.leader is not None, "the partition has no leader"
            node = self.world.nodes[self.state.leader]
        self.clients.send(node, self.partition, value, acks)

    def do_run(self, words: list[str]) -> None:
        self.world.run_until(self.world.now + float(words[0]))

    def do_delete(self, words: list[str]) -> None:
        node = self.leader()
        replica = node.engine.replicas[self.partition]  # type: ignore[union-attr]
        replica.leader.delete_records("delete", int(words[0]), node.now())
        node.flush_outputs()

    # -- faults -----------------------------------------------------------------------------------------------------

    def node(self, word: str) -> HeldNode:
        node = self.world.nodes[int(word)]
        assert isinstance(node, HeldNode)
        return node

    def do_kill(self, words: list[str]) -> None:
        self.world.die(self.node(words[0]), power=False, back_in=NEVER)

    def do_power(self, words: list[str]) -> None:
        for word in words:
            node = self.node(word)
            crash = node.fs.crash
            node.fs.crash = lambda unsynced="lose", c=crash: c("lose")  # type: ignore[method-assign, misc]
            self.world.die(node, power=True, back_in=NEVER)
            node.fs.crash = crash  # type: ignore[method-assign]

    def do_start(self, words: list[str]) -> None:
        for word in words:
            self.world.begin(self.node(word))

    def do_stop(self, words: list[str]) -> None:
        node = self.node(words[0])
        assert node.manager is not None
        self.world.oracle.died(node, False, False)
        node.manager.close_all(True, threads=1)
        node.stop()
        node.fs.kill()

    def do_pause(self, words: list[str]) -> None:
        self.node(words[0]).paused_until = NEVER

    def do_resume(self, words: list[str]) -> None:
        node = self.node(words[0])
        node.paused_until = 0.0
        waiting, self.world.events = self.world.events, []
        for when, _, call, args in sorted(waiting, key=lambda event: event[:2]):
            self.world.at(self.world.now if when == NEVER else when, call, *args)

    def do_cut(self, words: list[str]) -> None:
        a, b = int(words[0]), int(words[-1])
        self.world.network.cut.add((a, b))
        if ">" not in words:
            self.world.network.cut.add((b, a))

    def do_heal(self, words: list[str]) -> None:
        self.world.network.cut.clear()

    def do_raft(self, words: list[str]) -> None:
        self.world.consensus.leader = int(words[0])

    def do_stall(self, words: list[str]) -> None:
        self.node(words[0]).metadata_stalled_until = NEVER

    def do_unstall(self, words: list[str]) -> None:
        node = self.node(words[0])
        node.metadata_stalled_until = 0.0
        self.world.after(0.001, node.apply_next, node.process_number)

    def do_hold(self, words: list[str]) -> None:
        self.node(words[0]).held = True

    def do_release(self, words: list[str]) -> None:
        self.node(words[0]).held = False

    def do_damage(self, words: list[str]) -> None:
        """Flip a bit in the first batch, below the recovery point."""
        node = self.node(words[0])
        log = node.log(self.partition)
        assert log is not None
        log.checkpoint()
        self.world.oracle.view(node.id, self.partition).damaged = True
        path = f"{log.directory}/{log.segments[0].base_offset:020d}.log"
        self.world.oracle.record_losses(node, self.partition, lambda: node.fs.flip_bit(path, 65))

    def do_scrub(self, words: list[str]) -> None:
        node = self.node(words[0])
        log = node.log(self.partition)
        assert log is not None and node.engine is not None
        try:
            list(log.stream_from_offset(log.log_start_offset))
        except CorruptLog as error:
            node.engine.replicas[self.partition].damaged(error, node.now())
        node.flush_outputs()

    # -- administration -----------------------------------------------------------------------------------------------

    @property
    def state(self) -> PartitionState:
        state = self.world.consensus.image.partition(self.partition)
        assert state is not None
        return state

    @property
    def partition(self) -> PartitionId:
        return self.world.partitions()[0]

    def leader(self) -> Node:
        assert self.state.leader is not None, "the partition has no leader"
        return self.world.nodes[self.state.leader]

    def commit(self, command: Any) -> None:
        self.world.commit(0, command)

    def at_current_epoch(self) -> list[PartitionAtEpoch]:
        return [PartitionAtEpoch(*self.partition, self.state.leader_epoch)]

    def do_fence(self, words: list[str]) -> None:
        broker = int(words[0])
        self.commit(FenceBroker(broker, self.world.consensus.image.brokers[broker].incarnation))

    def do_resign(self, words: list[str]) -> None:
        assert self.state.leader is not None
        self.commit(Resign(self.state.leader, self.at_current_epoch()))

    def do_prefer(self, words: list[str]) -> None:
        self.commit(ElectPreferred(self.at_current_epoch()))

    def do_config(self, words: list[str]) -> None:
        key, value = words[0].split("=")
        self.commit(AlterTopicConfigs(self.partition.topic_id, {key: value}))

    def do_recover(self, words: list[str]) -> None:
        broker, state = int(words[0]), self.state
        incarnation = self.world.consensus.image.brokers[broker].incarnation
        epochs = (state.leader_epoch, state.partition_epoch)
        self.commit(UncleanRecover(*self.partition, *epochs, broker, incarnation, "operator", "scenario"))

    def do_remember(self, words: list[str]) -> None:
        self.remembered = self.state

    def do_propose_isr(self, words: list[str]) -> None:
        remembered, brokers = self.remembered, [int(word) for word in words]
        image = self.world.consensus.image
        incarnations = {str(b): image.brokers[b].incarnation for b in brokers}
        assert remembered.leader is not None
        epochs = (remembered.leader_epoch, remembered.partition_epoch)
        self.commit(AlterIsr(remembered.leader, [IsrProposal(*self.partition, *epochs, brokers, incarnations)]))

    # -- expectations ---------------------------------------------------------------------------------------------

    def do_expect(self, words: list[str]) -> None:
        command: Callable[[list[str]], None] = getattr(self, f"expect_{words[0]}")
        command(words[1:])

    def expect_acked(self, words: list[str]) -> None:
        for value in words:
            response = self.clients.responses.get(value)
            assert response is not None, f"{value} has no response; refused: {self.clients.refused.get(value)}"
            assert response.error is None, f"{value}: {response.error}"

    def expect_failed(self, words: list[str]) -> None:
        for value in words:
            response = self.clients.responses.get(value)
            assert response is not None and response.error is not None, f"{value}: {response}"

    def expect_refused(self, words: list[str]) -> None:
        error = self.clients.refused.get(words[0])
        assert type(error).__name__ == words[1], f"{words[0]}: {error!r}"

    def expect_pending(self, words: list[str]) -> None:
        for value in words:
            assert value not in self.clients.responses, f"{value}: {self.clients.responses[value]}"
            assert value not in self.clients.refused, f"{value}: {self.clients.refused[value]!r}"

    def expect_leader(self, words: list[str]) -> None:
        actual = "none" if self.state.leader is None else str(self.state.leader)
        assert actual == words[0], f"{self.state}"

    def expect_epoch(self, words: list[str]) -> None:
        assert self.state.leader_epoch == int(words[0]), f"{self.state}"

    def expect_isr(self, words: list[str]) -> None:
        assert set(self.state.isr) == {int(w) for w in words}, f"{self.state}"

    def expect_elr(self, words: list[str]) -> None:
        assert set(self.state.elr) == {int(w) for w in words}, f"{self.state}"

    def values(self, broker: str, up_to: int | None = None) -> list[str]:
        log = self.node(broker).log(self.partition)
        assert log is not None, f"broker {broker} has no log open"
        found: list[str] = []
        for piece in log.stream_from_offset(log.log_start_offset, up_to):
            found += [(record.value or b"").decode() for record in read_records(piece)]
        return found

    def expect_log(self, words: list[str]) -> None:
        assert self.values(words[0]) == words[1:], f"broker {words[0]} has {self.values(words[0])}"

    def expect_reads(self, words: list[str]) -> None:
        node = self.node(words[0])
        assert node.engine is not None
        leader = node.engine.leader(self.partition)
        log = node.log(self.partition)
        assert log is not None
        limit = leader.check_fetch(log.log_start_offset, -1, -1)
        assert self.values(words[0], limit) == words[1:], f"a reader gets {self.values(words[0], limit)}"

    def _number(self, words: list[str], name: str) -> None:
        log = self.node(words[0]).log(self.partition)
        found = getattr(log, name)
        assert found == int(words[1]), f"{name} of broker {words[0]} is {found}"

    def expect_end(self, words: list[str]) -> None:
        self._number(words, "log_end_offset")

    def expect_hw(self, words: list[str]) -> None:
        self._number(words, "high_watermark")

    def expect_start(self, words: list[str]) -> None:
        self._number(words, "log_start_offset")

    def expect_deleted(self, words: list[str]) -> None:
        assert len(self.clients.deleted) == int(words[0]), f"{self.clients.deleted}"

    def expect_same(self, words: list[str]) -> None:
        logs = [self.values(str(b)) for b in self.state.replicas]
        assert all(log == logs[0] for log in logs), f"{logs}"

    def expect_down(self, words: list[str]) -> None:
        assert self.node(words[0]).state != UP

    def expect_damaged(self, words: list[str]) -> None:
        node = self.node(words[0])
        assert node.engine is not None and node.engine.replicas[self.partition].damage is not None
