"""Parses and compares schemas in a subprocess, which limits their time and memory and leaves the event loop free."""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor

import msgspec

from flyq.model.errors import BrokerBusy, BrokerShuttingDown, InvalidSchema, UsageError, error_from_code
from flyq.model.limits import KIB, MIB
from flyq.registry.jobs import Compare, Outcome, Parse
from flyq.registry.process import NoResult, WorkerProcess
from flyq.schema.definition import Compatibility, Definition

MAX_WAITING = 256
_CACHE_BYTES = 16 * MIB


class SchemaChecker:
    """Runs one job at a time, and remembers recent results. It starts nothing until it is used.

    Its methods raise `BrokerBusy`, `BrokerShuttingDown`, or `UsageError` if a library is not installed.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "flyq-schemas")
        self._process = WorkerProcess()
        self._was_used = False
        self._waiting = 0
        self._is_stopped = False
        self._cache: OrderedDict[bytes, bytes] = OrderedDict()
        self._cached_bytes = 0

    async def parse(self, definition: Definition, *, is_new: bool = False) -> Outcome:
        """Return a schema's stored form and identity. Raises `InvalidSchema`."""
        try:
            return await self._run(Parse(definition, is_new))
        except NoResult as failure:
            raise InvalidSchema(f"the schema cannot be parsed: the check {failure}") from None

    async def incompatibilities(
        self, new: Definition, earlier: dict[int, Definition], level: Compatibility
    ) -> list[str]:
        """Return why `level` does not allow `new` after the versions `earlier`. Empty means compatible."""
        try:
            return (await self._run(Compare(new, earlier, level))).problems
        except NoResult as failure:
            return [f"cannot decide whether the schemas are compatible: the check {failure}"]

    async def _run(self, job: Parse | Compare) -> Outcome:
        request = msgspec.msgpack.encode(job)
        digest = hashlib.sha256(request).digest()
        response = self._cache.get(digest) or await self._submit(digest, request)
        outcome = msgspec.msgpack.decode(response, type=Outcome)
        if outcome.error == UsageError.code:  # a client would take it for its own installation
            raise UsageError(f"on the broker, {outcome.text}")
        if outcome.error:
            raise error_from_code(outcome.error, outcome.text)
        self._remember(digest, response)
        return outcome

    async def _submit(self, digest: bytes, request: bytes) -> bytes:
        if self._is_stopped:
            raise BrokerShuttingDown
        if self._waiting >= MAX_WAITING:
            raise BrokerBusy(f"{MAX_WAITING} schemas are waiting to be checked; retry with backoff")
        loop = asyncio.get_running_loop()
        self._waiting += 1
        self._was_used = True
        try:
            return await loop.run_in_executor(self._thread, self._call, digest, request)
        finally:
            self._waiting -= 1

    def _remember(self, digest: bytes, response: bytes) -> None:
        if digest not in self._cache:
            self._cache[digest] = response
            self._cached_bytes += len(response) + KIB // 4
        self._cache.move_to_end(digest)
        while self._cached_bytes > _CACHE_BYTES:
            self._cached_bytes -= len(self._cache.popitem(last=False)[1]) + KIB // 4

    def _call(self, digest: bytes, request: bytes) -> bytes:
        """Run a job, in the thread."""
        if response := self._cache.get(digest):  # the replicas of an application all send the same schema
            return response
        return self._process.call(request)

    async def stop(self) -> None:
        """End the subprocess and the thread."""
        self._is_stopped = True
        if self._was_used:
            await asyncio.to_thread(self._shut_down)

    def _shut_down(self) -> None:
        self._process.stop()
        self._thread.shutdown()
