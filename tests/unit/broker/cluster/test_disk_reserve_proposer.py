"""On a full disk, only proposals that keep the cluster running may use the disk reserve (S7)."""

from __future__ import annotations

from typing import Any, cast

import pytest

from flyq.broker.cluster.disk_reserve_proposer import DiskReserveProposer
from flyq.metadata.commands.commands import (
    CreateTopic,
    DeleteTopic,
    FenceBroker,
    PartitionAtEpoch,
    Resign,
    SetFeatureLevel,
    encode_command,
)
from flyq.model.errors import StorageFull
from flyq.raft.interfaces import Applied, Consensus


class FullDisk:
    """A node whose disk has room only after its disk reserve, if any, is released."""

    def __init__(self, has_reserve: bool = True) -> None:
        self.has_reserve, self.room, self.freed = has_reserve, False, 0
        self.request_count = 0

    async def propose(self, command: bytes) -> Applied:
        self.request_count += 1
        if not self.room:
            raise StorageFull("full")
        return Applied(7, None)

    def make_room(self) -> bool:
        self.freed += 1
        self.room = self.room or self.has_reserve
        return self.has_reserve


def proposer(node: FullDisk) -> DiskReserveProposer:
    return DiskReserveProposer(cast(Consensus, node), node.make_room)


ALLOWED_ON_FULL_DISK = [FenceBroker(1, 5), DeleteTopic(3), SetFeatureLevel(4), Resign(1, [PartitionAtEpoch(3, 0, 1)])]
GROWS: list[Any] = [CreateTopic("t", 1, 1, {}, 0)]


@pytest.mark.parametrize("command", ALLOWED_ON_FULL_DISK, ids=lambda command: type(command).__name__)
async def test_essential_commands_may_use_the_disk_reserve(command: Any) -> None:
    node = FullDisk()
    assert (await proposer(node)(encode_command(command))).index == 7
    assert (node.request_count, node.freed) == (2, 1)


@pytest.mark.parametrize("command", [*map(encode_command, GROWS), b"no command"])
async def test_other_commands_may_not_use_the_disk_reserve(command: bytes) -> None:
    node = FullDisk()
    with pytest.raises(StorageFull):
        await proposer(node)(command)
    assert (node.request_count, node.freed) == (1, 0)


async def test_without_a_disk_reserve_the_disk_is_full() -> None:
    node = FullDisk(has_reserve=False)
    with pytest.raises(StorageFull):
        await proposer(node)(encode_command(FenceBroker(1, 5)))
    assert (node.request_count, node.freed) == (2, 1)


async def test_a_disk_with_room_keeps_its_disk_reserve() -> None:
    node = FullDisk()
    node.room = True
    await proposer(node)(encode_command(FenceBroker(1, 5)))
    assert (node.request_count, node.freed) == (1, 0)
