import asyncio
from collections.abc import Awaitable
from typing import Any

from flyq.client.group.assignment import CommitTracker
from flyq.client.group.outputs import Outputs
from flyq.client.group.runner import Runner, _Pass, _Polled, _Unconfirmed
from flyq.client.group.scheduler import KeyedScheduler
from flyq.client.handlers.attempts import Attempts
from flyq.client.handlers.call import Call

class Outcomes:
    def __init__(self, tracker: CommitTracker) -> None: ...

class UnconfirmedOutcomes(Outcomes):
    def __init__(self, unconfirmed: _Unconfirmed, attempts: Attempts, scheduler: KeyedScheduler[Any]) -> None: ...

class HeldOutcomes(Outcomes):
    def __init__(self, tracker: CommitTracker, outputs: Outputs, max_bytes: int, keeps_records: bool) -> None: ...

class FastPath:
    def __init__(
        self,
        runner: Runner,
        current: _Pass,
        task: asyncio.Task[Any],
        polled: _Polled,
        view: object,
        deadline: float,
        outcomes: Outcomes,
    ) -> None: ...
    async def run(self, call: Call, result: Awaitable[Any]) -> Any: ...
