"""Connects a broker's transaction proposer, waiting requests and timeouts to its control plane."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.cluster.disk_reserve_proposer import DiskReserveProposer
from flyq.broker.cluster.metadata_watch import GROUP_RECORDS
from flyq.broker.transactions.activity import TransactionActivity
from flyq.broker.transactions.changes import TransactionChanges
from flyq.broker.transactions.decisions import awaits_marker_from
from flyq.broker.transactions.proposer import TransactionProposer
from flyq.broker.transactions.timeout_driver import TimeoutDriver
from flyq.host.clock import Clock
from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.transaction_commands import AddToTransaction, ChangeTransactions, OperationResult
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.raft.interfaces import Applied

COMMAND_SECONDS = 10.0
"""The timeout of a command in a cluster. It allows for the election of a controller."""


class Transactions(NamedTuple):
    """The transaction components that request handlers use."""

    proposer: TransactionProposer
    changes: TransactionChanges
    activity: TransactionActivity


class TransactionManager:
    """Owns a broker's transaction components. `make_room` releases the disk reserve when the disk is full (S7).

    Create the manager before the partitions, because their leaders use it to report replicated markers.
    """

    def __init__(
        self, control_plane: ControlPlane, broker_id: int, clock: Clock, make_room: Callable[[], bool]
    ) -> None:
        self._broker_id = broker_id
        self._control_plane = control_plane
        self._clock = clock
        self._propose_standalone = DiskReserveProposer(control_plane.consensus, make_room)
        self._proposer = TransactionProposer(self._commit, clock.wall_ms, self._awaits_own_marker)
        self._timeouts: TimeoutDriver | None = None
        activity = TransactionActivity(clock.monotonic, control_plane.consensus.is_leader)
        self.transactions = Transactions(self._proposer, TransactionChanges(), activity)
        control_plane.add_listener(self._changed, ignores=GROUP_RECORDS)

    def start(self, publish: Callable[[str], None]) -> None:
        """Begin to enforce timeouts, once the broker has registered. See `TimeoutDriver` for `publish`."""
        image = self._control_plane.machine.image
        self._timeouts = TimeoutDriver(self._broker_id, image, self._clock, self._proposer, publish)
        self._control_plane.add_listener(self._timeouts.changed)

    def propose(self, command: Command) -> None:
        """Like `ControlPlane.propose`, but transaction operations are batched with the operations of clients."""
        if isinstance(command, ChangeTransactions):
            for operation in command.operations:
                self._proposer.submit(operation).add_done_callback(_ignore_error)
        else:
            self._control_plane.propose(command)

    async def _commit(self, command: bytes) -> Applied:
        consensus_until = self._control_plane.consensus_until
        if consensus_until is None:
            return await self._propose_standalone(command)
        return await consensus_until(asyncio.get_running_loop().time() + COMMAND_SECONDS).propose(command)

    def _awaits_own_marker(self, addition: AddToTransaction) -> bool:
        return awaits_marker_from(self._control_plane.machine.image, addition, self._broker_id)

    def _changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        if after.transactions is not before.transactions:
            self.transactions.changes.changed(before.transactions, after.transactions)
            self.transactions.activity.changed(before, after, records)

    async def stop(self) -> None:
        """Stop the timeouts, and fail the pending operations."""
        if self._timeouts is not None:
            self._timeouts.stop()
        self.transactions.changes.stop()
        await self._proposer.stop()


def _ignore_error(future: asyncio.Future[OperationResult]) -> None:
    """Retrieve the exception, so that asyncio does not log it. A leader repeats its report until it is applied (R6)."""
    future.exception()
