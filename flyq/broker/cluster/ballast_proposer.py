"""Proposals to this broker's node of Raft while it leads, on a disk that may be full (S7): what lets the cluster go on
has the ballast's room, and what gives space back; what only grows has none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.metadata.commands.commands import (
    AlterClusterConfigs,
    AlterIsr,
    AlterTopicConfigs,
    DeleteTopic,
    DropReplica,
    ElectPreferred,
    FenceBroker,
    RegisterBroker,
    Resign,
    UncleanRecover,
    UnfenceBroker,
    decode_command,
)
from flyq.model.errors import FlyqError, StorageFull
from flyq.raft.interfaces import Applied, Consensus

_GOES_ON = (
    AlterClusterConfigs,
    AlterIsr,
    AlterTopicConfigs,
    DeleteTopic,
    DropReplica,
    ElectPreferred,
    FenceBroker,
    RegisterBroker,
    Resign,
    UncleanRecover,
    UnfenceBroker,
)
"""Without these a leader with a full disk could not even be left behind by the others."""


class BallastProposer:
    """`make_room` frees the ballast of the data folder; it blocks."""

    def __init__(self, node: Consensus, make_room: Callable[[], bool]) -> None:
        self._node = node
        self._make_room = make_room

    async def __call__(self, command: bytes) -> Applied:
        """As the node's `propose`."""
        try:
            return await self._node.propose(command)
        except StorageFull:
            if not _goes_on(command):
                raise
        await asyncio.to_thread(self._make_room)  # another command may have done it just now: it is tried in any case
        return await self._node.propose(command)


def _goes_on(command: bytes) -> bool:
    try:
        return isinstance(decode_command(command), _GOES_ON)
    except FlyqError:
        return False
