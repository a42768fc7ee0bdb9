"""Transaction services over a real metadata state machine, whose commands the test can delay or fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest

from flyq.broker.services.dispatcher import BrokerServices
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.transactions.activity import TransactionActivity
from flyq.broker.transactions.changes import TransactionChanges
from flyq.broker.transactions.decisions import awaits_marker_from
from flyq.broker.transactions.manager import Transactions
from flyq.broker.transactions.proposer import TransactionProposer
from flyq.metadata.commands.commands import Command
from flyq.model.errors import FlyqError
from flyq.model.messages.core import Message
from flyq.model.request import Peer, ServiceRequest
from flyq.raft.interfaces import Applied
from flyq.security.audit.log import Event
from flyq.security.quotas import Quotas
from tests.support.brokers.contexts import Contexts
from tests.support.metadata.cluster import MetadataCluster
from tests.support.transactions.metadata import TransactionCluster


class Rig:
    """With `holding` set, each command waits for its future in `held`: None applies it, and an error fails it."""

    def __init__(self, world: Any, metadata: Any) -> None:
        self.metadata = metadata
        self.holding = False
        self.broker_id = -1
        """The broker whose markers the proposer reports."""
        self.held: asyncio.Queue[asyncio.Future[FlyqError | None]] = asyncio.Queue()
        self.changes = TransactionChanges()
        self.proposer = TransactionProposer(
            self._commit, lambda: 5_000, lambda addition: awaits_marker_from(metadata.image, addition, self.broker_id)
        )
        self.quotas = Quotas()
        self.audited: list[Event] = []
        self.peer = Peer()
        self.context = Contexts(lambda: metadata.image, world.cluster.metrics, now_ms=5_000).cluster(self)
        auditor = Auditor(self.context.image, self.audited.append, lambda text, who: None, {})
        transactions = Transactions(self.proposer, self.changes, TransactionActivity(lambda: 0.0, lambda: True))
        self._services = BrokerServices(self.context, world.logs, self.quotas, auditor, transactions=transactions)

    async def _commit(self, command: bytes) -> Applied:
        if self.holding:
            gate: asyncio.Future[FlyqError | None] = asyncio.get_running_loop().create_future()
            self.held.put_nowait(gate)
            if (error := await gate) is not None:
                raise error
        return await self.propose(command)

    async def propose(self, command: bytes) -> Applied:
        before = self.metadata.image
        applied: Applied = await self.metadata.propose(command)
        self.changes.changed(before.transactions, self.metadata.image.transactions)
        return applied

    async def barrier(self) -> int:
        return int(self.metadata.index)

    @property
    def commands(self) -> list[Command]:
        return list(self.metadata.proposed)

    def start(self, message: Message, peer: Peer | None = None) -> asyncio.Future[Any]:
        """Let the request arrive now, and return its response."""
        result = self._services.execute(ServiceRequest(peer or self.peer, message))
        assert isinstance(result, Awaitable)

        async def response() -> Any:
            reply = await result
            assert reply is not None
            return reply.message

        return asyncio.ensure_future(response())

    def stop_requests(self) -> None:
        self._services.stop()


@pytest.fixture
async def rig(world: Any) -> AsyncIterator[Rig]:
    made = Rig(world, TransactionCluster())
    yield made
    await made.proposer.stop()


@pytest.fixture
async def new_rig(world: Any) -> Rig:
    """A cluster without topics, groups or transactional ids."""
    return Rig(world, MetadataCluster())
