from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.loop_limits import LoopLimits
from flyq.client.group.outputs import Outputs, OutputTracker, RecordOutput
from flyq.client.handlers.call import Call
from flyq.client.handlers.sends import Unconfirmed
from flyq.client.handlers.window import Window
from flyq.client.records import ConsumerRecord
from flyq.client.serialization import RecordDeserializer

class Store:
    is_in_order: bool

class FinishedStore(Store):
    def __init__(self, tracker: CommitTracker, unfinished: deque[int] | None) -> None: ...

class UnconfirmedStore(Store):
    def __init__(
        self,
        producer: Any,
        records: list[ConsumerRecord],
        sends: list[Unconfirmed],
        window: Window,
        below: list[tuple[object, str, int]],
    ) -> None: ...

class OutputStore(FinishedStore):
    def __init__(
        self,
        tracker: OutputTracker,
        unfinished: deque[int] | None,
        outputs: Outputs,
        ready: deque[RecordOutput] | None,
        max_bytes: int,
        keeps_records: bool,
    ) -> None: ...

class Loop:
    store: Store
    def __init__(
        self,
        handler: Callable[..., Any],
        deserializer: RecordDeserializer | None,
        owned: AssignedPartition,
        records: deque[ConsumerRecord],
        limits: LoopLimits,
        store: Store,
    ) -> None: ...
    def take_count(self) -> int: ...
    async def run(self, call: Call, result: Awaitable[Any]) -> Any: ...
