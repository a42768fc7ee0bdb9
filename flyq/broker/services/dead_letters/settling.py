"""Executes one request. Each of its transactions writes some records, settles their letters and adds a receipt."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import NamedTuple

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.dead_letters.audience import find_audience
from flyq.broker.services.dead_letters.calls import Calls
from flyq.broker.services.dead_letters.reading import Scan
from flyq.broker.services.dead_letters.receipts import Receipts, receipt_record
from flyq.broker.services.dead_letters.replays import (
    Destination,
    LetterSummary,
    Replay,
    failed_groups,
    other_groups,
    plan_replays,
    undecided,
)
from flyq.broker.services.dead_letters.routing import Router
from flyq.broker.services.dead_letters.transaction import Send, Transaction, build_batches
from flyq.metadata.image.image import TopicState
from flyq.model.dead_letters import Settled, letter_position
from flyq.model.errors import FencedProducer, FlyqError, InvalidRequest, OffsetConflict
from flyq.model.ids import PartitionId
from flyq.model.inputs.typed_names import id_text
from flyq.model.limits import MIB
from flyq.model.messages.core import error_fields
from flyq.model.messages.dead_letters import (
    Receipt,
    RefusedLetters,
    ReplayedRecords,
    SettleDeadLettersRequest,
    Settlement,
)

TRANSACTION_RECORDS = 500
TRANSACTION_BYTES = MIB


class Requester(NamedTuple):
    """`may_continue` is told the bytes that a transaction has written, and says whether to start another."""

    calls: Calls
    sees_all_groups: bool
    may_continue: Callable[[int], bool]


class Settler:
    """`router` is None for a discard."""

    def __init__(
        self,
        cluster: ClusterContext,
        receipts: Receipts,
        requester: Requester,
        request: SettleDeadLettersRequest,
        topic: TopicState,
        router: Router | None,
    ) -> None:
        self._cluster, self._receipts, self._requester = cluster, receipts, requester
        self._request, self._topic, self._router = request, topic, router
        self._requested: dict[int, set[int]] = defaultdict(set)
        for partition, offset in map(letter_position, request.ids):
            self._requested[partition].add(offset)
        self._scan = Scan(requester.calls, cluster.image, topic, self._requested)
        self._transaction = Transaction(requester.calls, topic.name, cluster.max_transaction_timeout_ms)
        self._result = Settlement()
        self._refused: dict[str, list[str]] = defaultdict(list)
        self._kafka_groups: set[bytes] = set()
        self._pending: list[LetterSummary] = []
        """The letters of the open transaction."""
        self._written: list[ReplayedRecords] = []

    async def run(self) -> Settlement:
        """Raises `FlyqError` before anything is written. A later error is in the result."""
        is_replay = self._router is not None
        await self._scan.run(keeps_records=is_replay, finds_others=is_replay and not self._request.only_ids)
        selected = [letter for letter in self._scan.letters if letter.selected]
        if selected and not self._scan.is_dead_letter_topic and self._request.to is None:
            raise InvalidRequest(f"no record of {self._topic.name} has dead-letter headers")
        self._report_not_waiting({letter.id for letter in selected})
        replays = await self._plan(self._router) if self._router is not None and selected else []
        self._states([letter for replay in replays for letter in replay] or selected)  # raises if they cannot be stored
        try:
            if self._router is None:
                await self._discard(selected)
            else:
                await self._replay(self._router, replays)
        except asyncio.CancelledError:  # the client has disconnected
            await self._transaction.abort()
            raise
        except FlyqError as error:
            await self._transaction.abort()
            for name, value in error_fields(self._explained(error)).items():
                setattr(self._result, name, value)
        if self._router is not None:
            self._report_groups(replays, self._router.destination)
        self._result.refused = [RefusedLetters(reason, ids) for reason, ids in self._refused.items()]
        return self._result

    def _report_not_waiting(self, waiting: set[str]) -> None:
        for partition, offsets in sorted(self._requested.items()):
            plan = self._scan.plans.get(partition)
            for offset in sorted(offsets):
                if (letter := f"{partition}:{offset}") not in waiting:
                    is_settled = plan is not None and not plan.stored.is_waiting(offset, 0)
                    (self._result.already_settled if is_settled else self._result.missing).append(letter)

    async def _plan(self, router: Router) -> list[Replay]:
        """Decide which records to write. Raises `InvalidRequest` if the user must choose."""
        request, letters, result = self._request, self._scan.letters, self._result
        topics = await router.find_topics(letter.source_topic for letter in letters if letter.selected)
        destination = Destination(request.to, {it.name for it in topics}, request.groups)
        if request.dry_run or request.groups != "all" or not all(letter.selected for letter in letters):
            names = {topic.topic_id: topic.name for topic in topics}
            with suppress(FlyqError) if request.groups == "all" else nullcontext():  # that choice needs no check
                readers, self._kafka_groups = await find_audience(self._requester.calls, names)
                destination = destination._replace(readers=readers)
        router.destination = destination
        replays = await asyncio.to_thread(plan_replays, letters, destination)
        result.undecided = undecided(replays, destination, sees_all_groups=self._requester.sees_all_groups)
        if result.undecided and not request.dry_run:
            raise InvalidRequest(f'{result.undecided}; nothing was replayed; set `groups` to "failed" or "all"')
        return replays

    def _report_groups(self, replays: Sequence[Replay], destination: Destination) -> None:
        result, settled = self._result, set(self._result.settled)
        written = [replay for replay in replays if replay[0].id in settled]
        others = other_groups(written, destination)
        failed = Counter(group for it in written for group in failed_groups(it) if destination.reaches(it[0], group))
        result.failed_groups, result.other_groups = _by_name(failed), _by_name(others)
        result.kafka_groups = [id_text(group) for group in sorted(self._kafka_groups & others.keys())]

    async def _discard(self, letters: list[LetterSummary]) -> None:
        if letters:
            self._pending = letters
            await self._write([])
            await self._commit(0)

    async def _replay(self, router: Router, replays: Sequence[Replay]) -> None:
        done = count = size = 0
        for step in _steps(replays):
            await asyncio.sleep(0)  # a dry run may wait for nothing else
            sends = await self._route(router, step)
            done, count = done + len(step), count + len(sends)
            size += await self._write(sends) if sends else 0
            # A record's letters can be far apart. If the bitmap cannot hold that state, the transaction grows.
            if self._pending and (done == len(replays) or self._can_commit()):
                await self._commit(count)
                if not self._request.dry_run and not self._requester.may_continue(size):
                    self._result.remaining = [it.id for replay in replays[done:] for it in replay if it.selected]
                    return
                count = size = 0

    async def _route(self, router: Router, replays: Sequence[Replay]) -> list[Send]:
        copies, sends = await self._scan.load([replay[0] for replay in replays]), []
        for replay in replays:
            first = replay[0]
            refusal = router.refusal(replay)
            record = None if refusal else await self._scan.content_of(first, copies.get(first.id))
            if record is None:
                reason = refusal or f"it has no copy of the record, which is no longer in {first.source_topic}"
                self._refused[reason] += [letter.id for letter in replay if letter.selected]
            else:
                sends.append(await router.route(replay, record))
                self._pending += replay
        return await router.place(sends)

    async def _write(self, sends: Sequence[Send]) -> int:
        """Write records in the open transaction, or open one. Return their size."""
        if self._request.dry_run:
            return 0
        receipts = PartitionId((await self._receipts.topic()).topic_id, 0)
        batches = await asyncio.to_thread(build_batches, sends)
        await self._transaction.add([receipts, *(send.target for send in sends)])
        self._written += await self._transaction.write(batches)
        return sum(len(batch.data) for found in batches for batch in found)

    async def _commit(self, records: int) -> None:
        states, ids = self._states(self._pending), [letter.id for letter in self._pending]
        plans, index = self._scan.plans, 0
        if not self._request.dry_run:
            receipt = self._receipt(ids)
            await self._transaction.write(build_batches([receipt_record(await self._receipts.topic(), receipt)]))
            commits = {partition: (state, plans[partition].index) for partition, state in states.items()}
            index = await self._transaction.commit(self._topic.topic_id, commits)
            self._result.receipts.append(receipt)
        for partition, offsets in _offsets(self._pending).items():
            plans[partition].settle(offsets)
            plans[partition].index = index
        self._result.settled += ids
        self._result.records += records
        self._pending, self._written = [], []

    def _receipt(self, ids: list[str]) -> Receipt:
        request, peer, now_ms = self._request, self._requester.calls.peer, self._cluster.wall_ms()
        subject = "" if peer.session is None else peer.session.subject
        return Receipt(
            request.topic, now_ms, peer.principal, request.action, ids, request.reason, request.groups, self._written,
            subject,
        )  # fmt: skip

    def _states(self, letters: Iterable[LetterSummary]) -> dict[int, Settled]:
        plans = self._scan.plans
        return {partition: plans[partition].settle(it, dry_run=True) for partition, it in _offsets(letters).items()}

    def _can_commit(self) -> bool:
        try:
            self._states(self._pending)
        except InvalidRequest:
            return False
        return True

    def _explained(self, error: FlyqError) -> FlyqError:
        if isinstance(error, OffsetConflict) or (isinstance(error, FencedProducer) and "cause" not in error.details):
            return FencedProducer(f"another replay or discard of {self._topic.name} has started; try again after it")
        spans = [
            f"{partition}:{min(found)}" + (f" to {partition}:{max(found)}" if len(found) > 1 else "")
            for partition, found in _offsets(self._pending).items()
        ]
        return type(error)(f"{error.message} (at {', '.join(spans)})", error.details) if spans else error


def _steps(replays: Sequence[Replay]) -> Iterator[list[Replay]]:
    step: list[Replay] = []
    size = 0
    for replay in replays:
        step.append(replay)
        size += replay[0].size
        if len(step) == TRANSACTION_RECORDS or size >= TRANSACTION_BYTES:
            yield step
            step, size = [], 0
    if step:
        yield step


def _offsets(letters: Iterable[LetterSummary]) -> dict[int, list[int]]:
    found = defaultdict(list)
    for letter in letters:
        found[letter.partition].append(letter.offset)
    return found


def _by_name(counts: Mapping[bytes, int]) -> dict[str, int]:
    return {id_text(group): count for group, count in sorted(counts.items())}
