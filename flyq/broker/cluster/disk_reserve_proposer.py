"""Propose metadata commands to Raft even when the disk is full (S7).

The disk reserve is a file that is deleted to make room on a full disk. Only essential commands may use the reserve:
those that keep the cluster running, free disk space or complete transactions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.metadata.commands.commands import (
    AlterBrokerConfigs,
    AlterClusterConfigs,
    AlterIsr,
    AlterTopicConfigs,
    DeleteTopic,
    DemoteBroker,
    DropReplica,
    ElectPreferred,
    FenceBroker,
    MarkSlow,
    ReassignPartitions,
    RegisterBroker,
    Resign,
    SetDiskState,
    SetFeatureLevel,
    UncleanRecover,
    UnfenceBroker,
    decode_command,
)
from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    OpenRemoteLog,
    RaiseRemoteStart,
    RecordRemoteStore,
    SkipRemoteOffsets,
)
from flyq.metadata.commands.transaction_commands import (
    AbortTransaction,
    ChangeTransactions,
    EndTransaction,
    ReportMarker,
    TimeOutTransaction,
)
from flyq.model.errors import FlyqError, StorageFull
from flyq.raft.interfaces import Applied, Consensus

_ESSENTIAL_COMMANDS = (
    AddRemoteObject,
    AlterBrokerConfigs,
    AlterClusterConfigs,
    AlterIsr,
    AlterTopicConfigs,
    DeleteTopic,
    DemoteBroker,
    DropReplica,
    ElectPreferred,
    FenceBroker,
    MarkSlow,
    OpenRemoteLog,
    RaiseRemoteStart,
    ReassignPartitions,
    RecordRemoteStore,
    RegisterBroker,
    Resign,
    SetDiskState,
    SetFeatureLevel,  # A broker cannot serve, and so free space, before it has raised the level.
    SkipRemoteOffsets,
    UncleanRecover,
    UnfenceBroker,
)
"""Commands that may use the disk reserve. Without them, no broker could take over from a leader with a full disk."""
_ESSENTIAL_OPERATIONS = (AbortTransaction, EndTransaction, ReportMarker, TimeOutTransaction)
"""Transaction operations that may use the disk reserve. Without them, an open transaction would block readers and
compaction for as long as the disk is full."""


class DiskReserveProposer:
    """Proposes a command. If the disk is full and the command is essential, releases the reserve and retries once.

    `make_room` blocks while it releases the reserve, and returns False if the reserve was already released.
    """

    def __init__(self, node: Consensus, make_room: Callable[[], bool]) -> None:
        self._node = node
        self._make_room = make_room

    async def __call__(self, command: bytes) -> Applied:
        try:
            return await self._node.propose(command)
        except StorageFull:
            if not _is_essential(command):
                raise
        # Retry even if `make_room` returns False: another command may have just released the reserve.
        await asyncio.to_thread(self._make_room)
        return await self._node.propose(command)


def _is_essential(command: bytes) -> bool:
    try:
        decoded = decode_command(command)
    except FlyqError:
        return False
    if isinstance(decoded, ChangeTransactions):
        return any(isinstance(operation, _ESSENTIAL_OPERATIONS) for operation in decoded.operations)
    return isinstance(decoded, _ESSENTIAL_COMMANDS)
