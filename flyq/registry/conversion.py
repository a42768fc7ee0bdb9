"""Converts keys and values to and from JSON in a subprocess. That blocks, so never do it on the event loop.

A call to the subprocess costs more than a small record does, so `ReadAhead` sends many records at once.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple

import msgspec

from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, InvalidSchema, SchemaMismatch, error_from_code
from flyq.model.limits import KIB, MIB
from flyq.records.decoding import budget
from flyq.registry import jobs
from flyq.registry.process import NoResult, WorkerProcess
from flyq.schema.definition import Definition

AHEAD_RECORDS = 256
_AHEAD_BYTES = 256 * KIB
_KEPT_BYTES = 4 * MIB
_BYTES_PER_RESULT = 200
_SHORT_WAIT_SECONDS = 0.2
_UNUSABLE_SECONDS = 60.0
"""How long a schema that exceeded a limit is not parsed again. The machine may only have been busy."""


class Task(NamedTuple):
    """Decodes a framed key or value, or turns JSON into a payload, for Protobuf of the type `message`."""

    schema: Definition
    data: bytes
    action: jobs.Action = jobs.Action.SHOW
    message: str = ""


class Failure(NamedTuple):
    """A `FlyqError`, without a traceback that would keep records in memory."""

    code: int
    message: str

    @classmethod
    def of(cls, error: FlyqError) -> Failure:
        return cls(error.code, error.message)


class Unprepared(Exception):
    """A thread with a budget lock would have to wait for a schema, and so would the producers that need that lock.

    The caller releases the lock, calls `prepare`, and repeats its work. In the last of `ATTEMPTS`, it waits.
    """

    def __init__(self, prepare: Callable[[], None]) -> None:
        self.prepare = prepare


ATTEMPTS = (False, False, False, True)
"""Whether each attempt may wait."""


class Converter:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._process = WorkerProcess()
        self._unusable: dict[bytes, tuple[float, Failure]] = {}
        """By token, the schemas that the subprocess could not load, and when to try again."""

    def convert(self, tasks: Sequence[Task], *, may_wait: bool = True) -> list[bytes | Failure]:
        """Return the results of the first tasks. Without `may_wait`, there are none if that would take long."""
        if not may_wait and not self._process.is_ready_within(_SHORT_WAIT_SECONDS):
            return []
        try:
            return self._convert(tasks, may_wait)
        except NoResult as failure:
            if len(tasks) == 1:
                return [Failure(SchemaMismatch.code, f"converting the data {failure}")]
        except FlyqError as error:
            return [Failure.of(error)] * len(tasks)
        return self._convert_singly(tasks)

    def _convert_singly(self, tasks: Sequence[Task]) -> list[bytes | Failure]:
        """Find the task that the subprocess did not finish, so that no other is blamed."""
        results: list[bytes | Failure] = []
        size = 0
        for task in tasks:
            results += self.convert([task])
            size += len(results[-1])
            if size >= jobs.RESPONSE_BYTES:
                break
        return results

    def _convert(self, tasks: Sequence[Task], may_wait: bool) -> list[bytes | Failure]:
        items = [jobs.Item(_token(task.schema), task.data, task.action, task.message) for task in tasks]
        request = msgspec.msgpack.encode(jobs.Convert(items))
        # The subprocess may drop a schema again, or be replaced, before the next request.
        while not (results := _RESULTS.decode(self._process.call(request))) and may_wait:
            if (failure := self._load(items[0].token, tasks[0].schema)) is not None:
                return [failure]
        return results

    def prepare(self, schemas: Iterable[Definition]) -> None:
        """Load schemas. A failure is left to `convert`."""
        with suppress(FlyqError):
            for schema in schemas:
                self._load(_token(schema), schema)

    def _load(self, token: bytes, schema: Definition) -> Failure | None:
        retry_at, failure = self._unusable.get(token, (0.0, None))
        if boot_time() < retry_at:
            return failure
        try:
            self._process.call(msgspec.msgpack.encode(jobs.Load(token, schema)))
        except NoResult as cause:
            failure = Failure(InvalidSchema.code, f"parsing the schema {cause}")
            self._unusable[token] = boot_time() + _UNUSABLE_SECONDS, failure
            return failure
        self._unusable.pop(token, None)
        return None

    def stop(self) -> None:
        """End the subprocess."""
        self._process.stop()


_RESULTS = msgspec.msgpack.Decoder(list[bytes | Failure])


@lru_cache(maxsize=4_096)
def _token(schema: Definition) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(schema)).digest()


class ReadAhead:
    """Runs a task together with those that are expected after it. It is for one thread at a time."""

    def __init__(self, converter: Converter) -> None:
        self.may_wait = True
        """Whether a thread with a budget lock waits for a schema, instead of raising `Unprepared`."""
        self._converter = converter
        self._expected: OrderedDict[Task, None] = OrderedDict()
        self._results: OrderedDict[Task, bytes | Failure] = OrderedDict()
        self._kept_bytes = 0

    def expect(self, tasks: Iterable[Task]) -> None:
        """Replace the expected tasks. This only saves time: `result` accepts any task, in any order."""
        self._expected = OrderedDict.fromkeys(task for task in tasks if task not in self._results)

    def result(self, task: Task) -> bytes:
        """Return JSON text, or a payload without a prefix.

        Raises:
            SchemaMismatch: The data does not fit the schema, or exceeds a limit.
            InvalidSchema: The schema cannot be parsed.
            UsageError: The `schema` extra is missing, or the schema has no such message.
            FlyqError: A retriable one, if there is no subprocess.
        """
        if task not in self._results:
            self._run(task)
        if isinstance(result := self._results[task], Failure):
            raise error_from_code(result.code, result.message)
        return result

    def _run(self, first: Task) -> None:
        while self._kept_bytes > _KEPT_BYTES:
            self._kept_bytes -= _size(*self._results.popitem(last=False))
        tasks = self._with_following(first)
        if not (results := self._converter.convert(tasks, may_wait=self.may_wait or not budget.is_held())):
            raise Unprepared(partial(self._converter.prepare, {task.schema for task in (first, *self._expected)}))
        for task, result in zip(tasks, results, strict=False):
            self._expected.pop(task, None)
            self._results[task] = result
            self._kept_bytes += _size(task, result)

    def _with_following(self, first: Task) -> list[Task]:
        if first not in self._expected:
            return [first]
        while self._expected.popitem(last=False)[0] != first:  # the caller has skipped these
            pass
        tasks, size = [first], len(first.data)
        for task in self._expected:
            size += len(task.data)
            if len(tasks) == AHEAD_RECORDS or size > _AHEAD_BYTES:
                break
            tasks.append(task)
        return tasks


def _size(task: Task, result: bytes | Failure) -> int:
    return _BYTES_PER_RESULT + len(task.data) + len(result.message if isinstance(result, Failure) else result)
