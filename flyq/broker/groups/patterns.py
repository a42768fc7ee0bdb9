"""Resolve the regular expressions that KIP-848 members subscribe to, and cache the results."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection
from contextlib import suppress

from flyq.broker.groups import pattern_worker
from flyq.host.helper import Helper
from flyq.model.errors import BrokerBusy, InvalidPattern

MAX_PATTERNS = 1_000
MAX_WAITING = 100
START_SECONDS = 20.0


class TopicPatterns:
    """Evaluates one pattern at a time, and again only after the set of topics has changed."""

    def __init__(self) -> None:
        self._source: Collection[str] = ()
        self._names: frozenset[str] = frozenset()
        self._results: dict[bytes, list[str] | str] = {}
        self._running: dict[bytes, asyncio.Task[list[str] | str | None]] = {}
        self._lock = asyncio.Lock()

    async def match(self, pattern: bytes, topics: Collection[str], timeout: float) -> list[str]:
        """Return the matching names of the immutable collection `topics`.

        Raises:
            InvalidPattern: The pattern is malformed or too slow.
            BrokerBusy: There is no result after `timeout` seconds. The evaluation continues.
        """
        if topics is not self._source:
            self._source, names = topics, frozenset(topics)
            if names != self._names:
                self._names = names
                self._results.clear()
        result = self._results.get(pattern)
        if result is None and pattern not in self._running and len(self._running) < MAX_WAITING:
            self._running[pattern] = asyncio.create_task(self._evaluate(pattern), name="flyq-topic-pattern")
        if result is None and pattern in self._running:
            with suppress(TimeoutError):
                result = await asyncio.wait_for(asyncio.shield(self._running[pattern]), timeout)
        if result is None:
            raise BrokerBusy("the subscription pattern has not been evaluated yet; retry")
        if isinstance(result, str):
            raise InvalidPattern(f"invalid subscription pattern: {result}")
        return result

    async def stop(self) -> None:
        """Abandon the evaluations that have not finished."""
        for task in self._running.values():
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)

    async def _evaluate(self, pattern: bytes) -> list[str] | str | None:
        try:
            async with self._lock:
                result = await asyncio.to_thread(_run_worker, pattern, names := self._names)
        except (OSError, EOFError):
            return None
        finally:
            del self._running[pattern]
        if names is self._names:
            if len(self._results) >= MAX_PATTERNS:
                del self._results[next(iter(self._results))]
            self._results[pattern] = result
        return result


def _run_worker(pattern: bytes, names: frozenset[str]) -> list[str] | str:
    helper = Helper(pattern_worker.__name__, ())
    try:
        helper.ask(b'["", []]', START_SECONDS)  # the time limit must not include the start of the interpreter
        request = json.dumps([pattern.decode(errors="replace"), list(names)]).encode()
        try:
            result = json.loads(helper.ask(request, pattern_worker.MATCH_SECONDS))
        except TimeoutError:
            return f"matching took longer than {pattern_worker.MATCH_SECONDS:g} s"
    finally:
        helper.end()
    if isinstance(result, str):
        return result
    matched = set(result)
    return [name for name in names if name in matched]  # shares the strings of the metadata
