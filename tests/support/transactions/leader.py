"""A partition leader with an open transaction."""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.commands.transaction_commands import (
    AddToTransaction,
    ChangeTransactions,
    EndTransaction,
    InitProducer,
    ReportMarker,
)
from flyq.metadata.image.delta import delta_between
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, parse_header, seal
from flyq.records.markers import commits, decision_index, is_marker
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.lease import EndlessLease
from tests.support.replica.replicas import TP, Bench

PRODUCER = 7


class Leading(Bench):
    """Broker 1 leads. The id `t` has producer 7 and an open transaction in the partition, in epoch 0."""

    def __init__(self, policy: str = "group") -> None:
        super().__init__(1, policy)
        self.shared.lease = EndlessLease(1)
        self.machine.image = self.machine.image.with_feature_level(self.index, HIGHEST_LEVEL)
        self.engine = ReplicationEngine(self.shared, self.now)
        self.engine.replicas[TP] = self.replica
        self.commit(CreateOffsetsTopic(1))
        self.begin(b"t", PRODUCER)

    def deliver(self) -> None:
        before, after = self.shared.image, self.machine.image
        self.engine.apply(after, delta_between(before, after), self.now)
        self.settle()

    def decide(self, *operations: Any, deliver: bool = True) -> int:
        """Commit the operations, which must succeed, and return their Raft index."""
        self.index += 1
        before = self.machine.image
        self.machine.apply(self.index, encode_command(ChangeTransactions(list(operations))))
        assert self.machine.image.transactions is not before.transactions
        if deliver:
            self.deliver()
        return self.index

    def begin(self, name: bytes, producer_id: int) -> None:
        self.decide(InitProducer(name, producer_id, 60_000), AddToTransaction(name, producer_id, 0, [TP]))

    def end(self, commit: bool = True, **options: Any) -> int:
        """End the transaction as a version 1 client does, which keeps its epoch."""
        return self.decide(EndTransaction(b"t", PRODUCER, 0, commit, version_2=False), **options)

    def reopen(self) -> None:
        self.decide(AddToTransaction(b"t", PRODUCER, 0, [TP]))

    def write(self, request: str, sequence: int, epoch: int = 0, producer_id: int = PRODUCER) -> None:
        data = encode_batch([1], None, [b"v"], producer=(producer_id, epoch, sequence))
        seal(data, parse_header(data)._replace(attributes=TRANSACTIONAL), 0)
        self.replica.leader.admit(request, memoryview(data), [(0, parse_header(data))], -1, self.now)
        self.replica.append_queued(self.now)
        self.settle()

    def replicate(self) -> None:
        self.run()
        for peer in (2, 3):
            self.ack(peer, self.log.log_end_offset)

    def reports(self) -> list[ReportMarker]:
        found, self.out.marker_reports = self.out.marker_reports, []
        return found

    def complete(self) -> None:
        """Replicate the markers and apply their reports."""
        self.replicate()
        self.decide(*self.reports())

    def stored(self) -> list[Any]:
        """Return "data" or (outcome, decision index) for each batch."""
        found: list[Any] = []
        for offset in range(self.log.log_end_offset):
            header = parse_header(self.log.read(offset, 1, offset + 1).data)
            outcome = "commit" if commits(header) else "abort"
            found.append((outcome, decision_index(header)) if is_marker(header) else "data")
        return found
