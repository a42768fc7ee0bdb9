"""The JSON values of the queue and result topics. Times are in seconds since the epoch."""

from __future__ import annotations

import json
from typing import Any, Literal, Self

import msgspec

TICK_SEPARATOR = "@"
"""The id of a periodic job consists of its schedule's name, this separator and its tick."""

Status = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]


class _Message(msgspec.Struct):
    def encode(self) -> bytes:
        # msgspec's own encoder would turn NaN and infinity into null.
        return json.dumps(self, default=msgspec.structs.asdict, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, data: bytes | None) -> Self:
        """Raises `ValueError` or `msgspec.ValidationError`."""
        return msgspec.convert(json.loads(data or b""), cls)


class Job(_Message):
    """A call of a task. A schedule's job has no `enqueued_at`, and the schedule's name as its `id`."""

    id: str
    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    backend: str = "default"
    queue: str = "default"
    enqueued_at: float | None = None
    run_after: float | None = None


class Event(_Message):
    """A change of a job's status.

    Attributes:
        offset: The job's offset in its queue, or None in the event that `enqueue` writes.
        job: Repeated at each start, because the event of `enqueue` may have expired, and a schedule writes none.
        error: The path of the exception's class, and its traceback.
    """

    status: Status
    at: float
    offset: int | None = None
    job: Job | None = None
    worker: str = ""
    value: Any = None
    error: tuple[str, str] | None = None
