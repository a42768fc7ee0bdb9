"""The interface through which the replication state machines use a log.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.records.isolation.transactions import OpenTransaction
from flyq.storage.files.log_types import AppendResult, ReadResult
from flyq.storage.producers.snapshot import ProducerRows
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.epochs import LeaderEpochCache


class ReplicaLog:
    """The non-blocking part of `Log`, which documents these members."""

    config: TopicConfig
    leader_epochs: LeaderEpochCache

    @property
    @abstractmethod
    def producers(self) -> ProducerTable: ...
    @property
    @abstractmethod
    def has_transactions(self) -> bool: ...
    @property
    @abstractmethod
    def log_start_offset(self) -> int: ...
    @property
    @abstractmethod
    def log_end_offset(self) -> int: ...
    @property
    @abstractmethod
    def flushed_offset(self) -> int: ...
    @property
    @abstractmethod
    def high_watermark(self) -> int: ...
    @property
    @abstractmethod
    def last_stable_offset(self) -> int: ...
    @property
    @abstractmethod
    def open_transactions(self) -> Mapping[int, OpenTransaction]: ...
    @property
    @abstractmethod
    def high_watermark_epoch(self) -> int: ...
    @property
    @abstractmethod
    def log_start_advanced_in_epoch(self) -> int: ...
    @property
    @abstractmethod
    def fingerprinted_start(self) -> tuple[int, int]: ...
    @property
    @abstractmethod
    def tombstone_horizon(self) -> int: ...
    @property
    @abstractmethod
    def reset_epoch_and_generation(self) -> tuple[int, int]: ...

    @abstractmethod
    def producer_rows(self, start_offset: int) -> ProducerRows: ...
    @abstractmethod
    def check_sequences(self, batches: Sequence[tuple[int, BatchHeader]]) -> list[int] | None: ...
    @abstractmethod
    def raise_high_watermark(self, value: int, leader_epoch: int) -> None: ...
    @abstractmethod
    def mark_flushed(self, end: int) -> None: ...
    @abstractmethod
    def ready_to_append(self, size: int, now_ms: int) -> bool: ...
    @abstractmethod
    def append(
        self, data: bytearray | memoryview, batches: Sequence[tuple[int, BatchHeader]], leader_epoch: int, now_ms: int
    ) -> AppendResult: ...
    @abstractmethod
    def append_stamped(
        self, data: bytes | bytearray | memoryview, batches: Sequence[tuple[int, BatchHeader]], now_ms: int
    ) -> AppendResult: ...
    @abstractmethod
    def epochs_to_begin(self, batches: Sequence[tuple[int, BatchHeader]]) -> list[tuple[int, int]]: ...
    @abstractmethod
    def read(self, offset: int, max_bytes: int, up_to: int, *, cached_only: bool = False) -> ReadResult | None: ...
