"""When a consumer sends a commit, and which conflicts it retries (O1)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.client.group.membership import committer as module
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.committer import Committer
from flyq.client.group.membership.membership import CommitIdentity
from flyq.client.output_gate import OutputGate
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import CommitFailed, OffsetConflict
from flyq.model.messages.offset import OffsetCommitResult

KEY = 4, 0


class Consumer:
    """Has assigned itself one partition. The broker answers with `results`, and then accepts everything."""

    def __init__(self):
        cluster = Mock(spawn=lambda work, name: asyncio.create_task(work), settings=Mock(request_timeout_ms=1000))
        gate = OutputGate("")
        self.committer = Committer(cluster, b"g", lambda keys: CommitIdentity(b"m", 0, 7, keys), gate, is_member=False)
        self.owned, self.results = AssignedPartition(KEY, 1), []
        self.sent = []
        """The sequence number of each request, with the Raft index that each of its offsets expects."""

    async def respond(self, cluster, request, deadline):
        self.sent.append((request.seq, [part.previous for part in request.partitions]))
        return {KEY: self.results.pop(0) if self.results else OffsetCommitResult(index=30)}

    async def commit(self):
        return list((await self.committer.commit({self.owned: OffsetAndMetadata(5)})).values())


@pytest.fixture
async def consumer(monkeypatch):
    made = Consumer()
    monkeypatch.setattr(module, "send_commit", made.respond)
    return made


async def test_with_transactions_a_commit_is_redirected(consumer):
    consumer.committer.redirect = AsyncMock()
    assert (await consumer.commit(), consumer.sent) == ([], [])
    consumer.committer.redirect.assert_awaited_once()


async def test_no_commit_is_sent_while_the_outcome_of_a_transaction_is_unknown(consumer):
    consumer.committer.refusal = error = CommitFailed()
    assert (await consumer.commit(), consumer.sent) == ([error], [])


async def test_a_conflict_with_an_own_commit_is_retried(consumer):
    consumer.results = [OffsetConflict(), OffsetCommitResult(index=20)]
    assert await consumer.commit() == [None]
    assert consumer.sent == [(7, [0]), (1, [0]), (7, [20])]


async def test_a_conflict_with_another_consumers_commit_is_reported(consumer):
    consumer.results = [OffsetConflict(), OffsetConflict()]
    assert [type(error) for error in await consumer.commit()] == [OffsetConflict]
    assert consumer.sent == [(7, [0]), (1, [0])]
