"""A metadata state machine with shortcuts for the operations of transactions."""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.commands.transaction_commands import (
    AddToTransaction,
    ChangeTransactions,
    EndTransaction,
    InitProducer,
    OperationResult,
    ReportMarker,
    ReportMarkerAt,
    TransactionOperation,
    operation_results,
)
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.transaction_image import TransactionState
from flyq.model import cbor
from flyq.model.errors import FlyqError
from flyq.model.feature_levels import HIGHEST_LEVEL, TRANSACTION_HISTORY_LEVEL
from tests.support.metadata.cluster import MetadataCluster

Producer = tuple[bytes, int, int]
"""(transactional id, producer id, epoch): the first fields of most operations."""


class TransactionCluster(MetadataCluster):
    """Has `__consumer_offsets` and the topic `orders`, whose three partitions are `keys`."""

    def __init__(self, count: int = 3, level: int = HIGHEST_LEVEL) -> None:
        super().__init__(count, level=level)
        self.do(CreateOffsetsTopic(2))
        self.topic_id = self.create("orders", 3).topic_id
        self.keys = [(self.topic_id, partition) for partition in range(3)]
        self.now_ms = 1_000
        self._next_id = 100

    def run(self, *operations: TransactionOperation) -> list[OperationResult]:
        """Apply the operations as one command. The results are encoded, as they are for another broker."""
        payload = self.do(ChangeTransactions(list(operations), self.now_ms))
        decoded: Any = cbor.decode(cbor.encode(payload))
        return operation_results(decoded)

    def ok(self, operation: TransactionOperation) -> OperationResult:
        """Apply one operation, and raise its error."""
        (result,) = self.run(operation)
        if (error := result.error()) is not None:
            raise error
        return result

    def refused(self, operation: TransactionOperation, error: type[FlyqError]) -> OperationResult:
        """Check that the operation fails with `error` and changes nothing."""
        before = self.image
        (result,) = self.run(operation)
        assert (result.code, result.index) == (error.code, self.index), result
        assert self.image is before
        return result

    def new_id(self) -> int:
        """Return an unused producer id."""
        self._next_id += 1
        return self._next_id

    def init(self, name: bytes = b"t", **fields: Any) -> Producer:
        """Start a producer."""
        result = self.ok(InitProducer(name, self.new_id(), 60_000, **fields))
        return name, result.producer_id, result.producer_epoch

    def begin(self, name: bytes = b"t", *partitions: PartitionKey) -> Producer:
        """Start a producer and open a transaction, by default in the first partition."""
        producer = self.init(name)
        self.ok(AddToTransaction(*producer, list(partitions or self.keys[:1])))
        return producer

    def end(self, producer: Producer, commit: bool = True, **fields: Any) -> Producer:
        """End the transaction, and return the producer for the next one."""
        result = self.ok(EndTransaction(*producer, commit, **fields))
        return producer[0], result.producer_id, result.producer_epoch

    def report(self, name: bytes = b"t") -> None:
        """Report every marker that the id lacks."""
        self.run(*self.reports(self.transaction(name)))

    def reports(self, state: TransactionState) -> list[ReportMarker]:
        """Return a report for every marker that the id lacks, in the form of the cluster's feature level."""
        fields = [(state.transactional_id, *key, decision.index) for key, decision in state.unmarked.items()]
        if self.image.feature_level < TRANSACTION_HISTORY_LEVEL:
            return [ReportMarker(*row) for row in fields]
        return [ReportMarkerAt(*row, (1, self.index)) for row in fields]

    def transaction(self, name: bytes = b"t") -> TransactionState:
        """Return the state of an id, which must exist."""
        state = self.image.transactions.get(name)
        assert state is not None
        return state
