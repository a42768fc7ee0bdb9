from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Generic, TypeVar

from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.attempt import AttemptOutput, Send, _Topic
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.queues import PartitionQueue, TopicQueues
from flyq.client.producer.transactional import TransactionalWriter
from flyq.client.serialization import Record

_D = TypeVar("_D")

NOTES_SENDS: bool

def encode_columns(
    run_starts: list[int],
    timestamps: list[int],
    keys: list[bytes | None],
    values: list[bytes | None],
    headers: bytearray,
) -> tuple[bytearray, int]: ...
def buffer_send(
    attempt: AttemptOutput, topics: dict[str, _Topic], record: Record, overhead: int, /
) -> Delivery | None: ...
def only_delivery(sends: Any, /) -> Delivery | None: ...
def tracked_send(proxy_type: type, sends_type: type) -> Callable[..., Coroutine[Any, Any, Any]]: ...

class PendingSend:
    def try_at_once(self) -> Delivery | None: ...
    def in_python(self) -> Coroutine[Any, Any, Delivery]: ...

class BufferingSender:
    send: Callable[..., Coroutine[Any, Any, Delivery]]
    def __init__(self, writer: TransactionalWriter, python_send: Callable[..., Any]) -> None: ...

class NotingSends:
    note_send: Callable[[], object] | None
    def forget_context(self) -> None: ...

class Appender(NotingSends):
    now_ms: int | None
    def __init__(
        self, machine: Accumulator, topics: dict[str, TopicQueues], open_batch: Callable[[PartitionQueue], Batch]
    ) -> None: ...
    def send(
        self, name: str, value: object, key: object, headers: object, partition: object, timestamp: object, /
    ) -> Delivery | None: ...
    def send_each(self, sends: list[Send], start: int, stop: int, /) -> int: ...
    def extend(
        self,
        topic: TopicQueues,
        records: Sequence[Any],
        partition: int | None,
        now_ms: int,
        batches: list[Batch],
        indexes: list[int],
        /,
    ) -> None: ...

class Handoff(NotingSends, Generic[_D]):
    appender: Appender
    now_ms: int | None
    def __init__(self, inbox: object, delivery: type[_D], appender: Appender) -> None: ...
    def put(
        self, topic: str, value: object, key: object, headers: object, partition: object, timestamp: object, /
    ) -> _D | None: ...
    @property
    def in_blocks(self) -> int: ...
    def unpack(self) -> None: ...
    def take(self, most: int, /) -> int: ...
