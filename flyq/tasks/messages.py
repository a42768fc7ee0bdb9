"""The JSON values of the queue and result topics. Times are in seconds since the epoch."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Literal, Self

import msgspec

from flyq.client.handlers.control import Fail
from flyq.client.periodic.schedule import TICK_HEADER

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


def decode_job(value: bytes | None, headers: Iterable[tuple[str, bytes | None]]) -> Job:
    """Raises `Fail`."""
    try:
        job = Job.decode(value)
        if job.enqueued_at is None and (tick := dict(headers).get(TICK_HEADER)):
            job.id, job.enqueued_at = f"{job.id}{TICK_SEPARATOR}{int(tick)}", int(tick) / 1000
    except (ValueError, OverflowError, RecursionError, msgspec.ValidationError) as error:
        raise Fail(f"the record is not a Django task: {error}") from None
    return job
