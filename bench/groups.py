"""Measure consumer groups in the metadata state machine, without a broker: `python -m bench.groups`.

Reports memory, snapshot time and restore time for 10,000 idle groups with 100,000 committed offsets. Then reports how
many offset commits are encoded, decoded and applied per CPU second, by the number of commits per command. Slow results
do not fail the run.
"""

from __future__ import annotations

import gc
import time
from pathlib import Path

from flyq.metadata.commands.commands import BrokerEndpoint, Command, CreateTopic, RegisterBroker, encode_command
from flyq.metadata.commands.group_commands import (
    Commit,
    CommitOffsets,
    CommittedOffset,
    CreateOffsetsTopic,
    JoinGroup,
    SetMember,
)
from flyq.metadata.machine import MetadataMachine

GROUPS, EACH, MEMBERS = 10_000, 10, 200
PAGE = 4096
TOPIC = 4


class Bench:
    """A machine and the next index."""

    def __init__(self) -> None:
        self.machine = MetadataMachine("bench")
        self.index = 0

    def apply(self, data: bytes) -> dict[str, object]:
        self.index += 1
        return self.machine.apply(self.index, data).reply.unwrap()

    def do(self, command: Command) -> dict[str, object]:
        return self.apply(encode_command(command))


def resident() -> int:
    """Bytes of this process in memory."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE


def idle_groups(bench: Bench) -> None:
    """Make them, and report."""
    gc.collect()
    before = resident()
    commands = [
        encode_command(
            CommitOffsets(
                [
                    Commit(
                        b"group-%06d" % group, b"%016d" % group, 0, 1, 1_700_000_000_000 + group,
                        [CommittedOffset(TOPIC, p, 1_000_000 + group * EACH + p, 3, b"", 0) for p in range(EACH)],
                    )
                    for group in range(start, start + 50)
                ]
            )
        )
        for start in range(0, GROUPS, 50)
    ]  # fmt: skip
    began = time.process_time()
    for data in commands:
        bench.apply(data)
    took = time.process_time() - began
    del commands
    gc.collect()
    memory = resident() - before
    each = memory / GROUPS / EACH
    print(f"{GROUPS} idle groups, {GROUPS * EACH} offsets: {memory / 2**20:.1f} MiB, {each:.0f} bytes an offset")
    print(f"applied in {took:.2f} s of CPU")


def commits(bench: Bench, size: int) -> None:
    """Members that commit one partition each, `size` commits a command."""
    epochs = {}
    for name in range(MEMBERS):
        group, member = b"live-%d" % name, b"%016d" % name
        groups = bench.machine.image.groups
        assert groups is not None
        if groups.group(group) is None:
            epoch = bench.do(JoinGroup(1, group, member, ["t"], 300_000, 45_000))["epoch"]
            assert type(epoch) is int
            bench.do(SetMember(1, group, member, epoch, [(TOPIC, 0)]))
            groups = bench.machine.image.groups
            assert groups is not None
        state = groups.group(group)
        assert state is not None
        epochs[name] = state.members[member].epoch
    rounds = 20_000 // size
    made = [
        CommitOffsets(
            [
                Commit(
                    b"live-%d" % (n % MEMBERS), b"%016d" % (n % MEMBERS), epochs[n % MEMBERS],
                    bench.index * 10**6 + n + 1, 1_700_000_000_000 + n, [CommittedOffset(TOPIC, 0, n)],
                )
                for n in range(number * size, (number + 1) * size)
            ]
        )
        for number in range(rounds)
    ]  # fmt: skip
    began = time.process_time()
    encoded = [encode_command(command) for command in made]
    middle = time.process_time()
    for data in encoded:
        bench.apply(data)
    ended = time.process_time()
    count = rounds * size
    print(f"{size} commits a command: {count / (ended - middle):.0f} commits/s applied, {count / (middle - began):.0f} "
          f"encoded, {sum(map(len, encoded)) / count:.0f} bytes each")  # fmt: skip


def main() -> None:
    """Run all."""
    bench = Bench()
    for broker in (1, 2, 3):
        bench.do(RegisterBroker(broker, 1, bytes(8), {"client": BrokerEndpoint("h", 1)}, None, [(1, bytes(8))]))
    bench.do(CreateTopic("t", 20, 3))
    bench.do(CreateOffsetsTopic())
    idle_groups(bench)
    for size in (1, 10, 100, 500):
        commits(bench, size)
    began = time.process_time()
    data = bench.machine.snapshot()
    middle = time.process_time()
    other = MetadataMachine("bench")
    other.restore(data, bench.index)
    restored = time.process_time() - middle
    print(f"snapshot {len(data) / 2**20:.1f} MiB in {middle - began:.2f} s, restored in {restored:.2f} s of CPU")


if __name__ == "__main__":
    main()
