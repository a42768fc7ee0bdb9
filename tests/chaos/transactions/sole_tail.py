"""Damage to the last batches of a sole replica: markers, and the records of ended and open transactions.

No other replica has these records, so they may be lost. But no aborted record may become visible, and a transaction
must be whole unless health reports the loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.records.markers import commits, is_marker
from flyq.storage.tools.offline import find_segments, iter_batches
from tests.chaos import reports
from tests.chaos.context import RECOVERY_SECONDS, FaultContext, NoEffect
from tests.chaos.scaling import retried
from tests.chaos.schedule import Step
from tests.chaos.transactions.check import Outcome
from tests.chaos.transactions.reading import read_to_end
from tests.chaos.transactions.scripted import ERRORS, open_producer

_CASES = (1, 4, 6)
"""How many topics are damaged in one restart. A single one shows that no other damage caused the broker's reaction."""
_TAIL_BATCHES = 3
_CONFIGS = {"index.interval.bytes": 4096}
"""Recovery must read the damaged batch, and it starts at an index entry. A broker's drawn interval can be shorter."""
_OFFLINE_SECONDS = 3.0
_REPORT_SECONDS = 10.0


class Transaction(NamedTuple):
    """Each of its `values` was sent to every partition."""

    values: Sequence[bytes]
    outcome: Outcome


def anomalies(transactions: Sequence[Transaction], read: Mapping[int, Sequence[bytes]]) -> Iterator[tuple[str, str]]:
    """Yield (kind, text) for the values `read` from each partition. A reported loss excuses only `torn-transaction`."""
    sent = {value for transaction in transactions for value in transaction.values}
    for partition, values in read.items():
        for value, count in Counter(values).items():
            if value not in sent or count > 1:
                yield "duplicate" if value in sent else "unexpected-record", f"{value} in partition {partition}"
    for values, outcome in transactions:
        counts = {partition: len(set(found).intersection(values)) for partition, found in read.items()}
        text = f"of the {outcome} records {values}, the partitions show {counts}"
        if outcome == "aborted":
            if any(counts.values()):
                yield "aborted-read", text
        elif set(counts.values()) != {len(values)} and (outcome == "committed" or any(counts.values())):
            yield "torn-transaction", text


def damage_batch(data: bytes, begin: int, end: int, rng: random.Random) -> tuple[bytes, str]:
    """Return `data` with damage that starts in the batch from `begin` to `end`, and a description."""
    how, position = rng.choice(("flip", "flip", "zero", "zero to the end", "cut")), rng.randrange(begin, end)
    if how == "flip":
        changed = bytes([data[position] ^ 1 << rng.randrange(8)])
        return data[:position] + changed + data[position + 1 :], f"flipped a bit of byte {position - begin}"
    position = rng.choice((begin, position))
    if how == "cut":
        return data[:position], f"cut the log at byte {position - begin}"
    stop = end if how == "zero" else len(data)
    text = f"zeroed the {'batch' if how == 'zero' else 'log'} from byte {position - begin}"
    return data[:position] + bytes(stop - position) + data[stop:], text


class _Case:
    """A topic with one partition on each broker, and the transactions of one producer."""

    def __init__(self, context: FaultContext, topic: str, seed: int) -> None:
        self._context, self.topic, self._rng = context, topic, random.Random(seed)
        self._tps = [TopicPartition(topic, number) for number in range(len(context.cluster.brokers))]
        self._kafka = self._rng.random() < 0.5
        self._transactions: list[Transaction] = []
        self._is_open = False
        self.victim: TopicPartition | None = None
        self.damage = ""

    async def begin(self, stack: contextlib.AsyncExitStack) -> None:
        """End some transactions, and usually leave one open."""
        context, rng = self._context, self._rng
        spec = {self.topic: {"num_partitions": len(self._tps), "replication_factor": 1, "configs": _CONFIGS}}
        await retried(context, lambda admin: admin.create_topics(spec, raise_errors=False))
        states = await retried(context, lambda admin: admin.describe_partitions([self.topic]))
        hosted = [state.partition for state in states if state.replicas == [context.corruption_target.node_id]]
        self.victim = self._tps[hosted[0]] if hosted else None
        self._producer = await stack.enter_async_context(open_producer(context.cluster, self.topic, kafka=self._kafka))
        for _ in range(rng.randint(1, 3)):
            await self._write(rng.randint(1, 2))
            await self._end(commit=rng.random() < 0.4)
        if rng.random() < 0.75:
            await self._write(rng.randint(1, 2))
        else:
            await self._markers_written()

    async def _write(self, batches: int) -> None:
        values = [b"%d.%d" % (len(self._transactions), number) for number in range(batches)]
        self._transactions.append(Transaction(values, "aborted"))  # Until a commit is requested.
        await self._producer.write(self._tps, values)
        self._is_open = True

    async def _end(self, *, commit: bool) -> None:
        self._is_open = False
        if commit:
            self._set_outcome("unknown")
        await self._producer.end(commit=commit)
        if commit:
            self._set_outcome("committed")

    def _set_outcome(self, outcome: Outcome) -> None:
        self._transactions[-1] = self._transactions[-1]._replace(outcome=outcome)

    async def _markers_written(self) -> None:
        async def has_ended() -> bool:
            active = await retried(self._context, lambda admin: admin.list_transactions(active_only=True))
            return all(each.transactional_id != self.topic.encode() for each in active)

        await self._context.cluster.until(has_ended, f"the transactions of {self.topic} have ended", RECOVERY_SECONDS)

    def corrupt(self) -> None:
        """Damage one of the last batches, while the broker is down."""
        if self.victim is None:
            return
        fs = OsFileSystem()
        segment = find_segments(fs, str(self._context.corruption_target.data / str(self.victim)))[-1]
        tail = [*iter_batches(fs, segment)][-_TAIL_BATCHES:]
        index = self._rng.randrange(len(tail))
        batch, file = tail[index], Path(segment.path)
        before = file.read_bytes()
        after, how = damage_batch(before, batch.position, batch.position + len(batch.data), self._rng)
        if after != before:
            file.write_bytes(after)
            kinds = [("abort", "commit")[commits(b.header)] if is_marker(b.header) else "records" for b in tail]
            kinds[index] = f"[{kinds[index]}]"
            client = f"{'Kafka' if self._kafka else 'native'} producer, {'one' if self._is_open else 'none'} open"
            self.damage = f"{self.victim} ({client}) ends with {' '.join(kinds)}: {how}"
            self._context.log(f"corrupted {self.damage}")

    async def finish(self) -> list[str]:
        """Let the producer and then a successor continue, and return the violations."""
        cluster = self._context.cluster
        with contextlib.suppress(*ERRORS):  # The producer may have been fenced.
            if self._is_open:
                await self._end(commit=self._rng.random() < 0.8)
            await self._write(1)
            await self._end(commit=True)
        await retried(self._context, lambda _: self._commit_as_successor())
        await self._markers_written()
        found = [*anomalies(self._transactions, await retried(self._context, lambda _: self._read()))]
        if self.damage and any(kind == "torn-transaction" for kind, _ in found):
            sources = {"health": reports.SOURCES["HTTP health"]}
            node, loss = self._context.corruption_target, reports.about_loss(self.victim)
            if not await reports.wrong_reports(
                cluster, node, loss, shown=True, timeout=_REPORT_SECONDS, sources=sources
            ):
                found = [(kind, text) for kind, text in found if kind != "torn-transaction"]
        if found and self.damage:  # The topic is deleted, so that the broker becomes healthy for the next round.
            log = self._context.corruption_target.data / str(self.victim)
            shutil.copytree(log, cluster.directory / log.name)
        return [f"{kind}: {text}; {self.damage or f'{self.topic} was not damaged'}" for kind, text in found]

    async def _commit_as_successor(self) -> None:
        async with open_producer(self._context.cluster, self.topic, kafka=False) as self._producer:
            await self._write(1)
            await self._end(commit=True)

    async def _read(self) -> dict[int, list[bytes]]:
        client = await self._context.cluster.client()
        async with client.consumer(partitions=self._tps, auto_offset_reset="earliest") as consumer:
            records = await read_to_end(consumer, self._tps, RECOVERY_SECONDS)
        return {tp.partition: [r.value for r in records if r.partition == tp.partition] for tp in self._tps}


async def _recover_offline(context: FaultContext, victims: Sequence[TopicPartition]) -> None:
    """Accept the loss of a damaged replica that stays offline, as the runbook says, until cancelled."""
    admin, number = (await context.cluster.client()).admin, context.corruption_target.node_id
    online_at = dict.fromkeys(victims, time.monotonic())
    while True:
        await asyncio.sleep(0.5)
        with contextlib.suppress(FlyqError):
            broker = next(each for each in (await admin.describe_cluster()).brokers if each.broker_id == number)
            for state in await admin.describe_partitions([tp.topic for tp in victims]):
                tp = TopicPartition(state.topic, state.partition)
                if broker.fenced or (state.leader is not None and all(p.kind != "offline" for p in state.problems)):
                    online_at[tp] = time.monotonic()
                elif tp in victims and time.monotonic() > online_at[tp] + _OFFLINE_SECONDS:
                    await admin.recover_partition(state, broker, "its only replica is damaged")
                    context.log(f"recovered {tp}")
                    online_at[tp] = time.monotonic()


async def _each(operations) -> list:
    """Like `asyncio.gather`, but leaves nothing running after an error."""
    results = await asyncio.gather(*operations, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


async def _damage_and_check(context: FaultContext, step: Step, cases: Sequence[_Case], *, clean: bool) -> None:
    node = context.corruption_target
    await (node.stop() if clean else node.kill())
    try:
        for case in cases:
            case.corrupt()
    finally:
        await node.launch()
    await node.ready(RECOVERY_SECONDS)
    operator = asyncio.create_task(_recover_offline(context, [case.victim for case in cases if case.damage]))
    try:
        for texts in await _each(case.finish() for case in cases):
            for text in texts:
                context.violation(f"{step}, after {'a clean stop' if clean else 'kill -9'}: {text}")
    finally:
        operator.cancel()
        await asyncio.gather(operator, return_exceptions=True)


async def sole_tail(context: FaultContext, step: Step) -> None:
    """Flip, zero or cut the last batches of some topics that have one replica, while their broker is down."""
    rng = step.random()
    await context.wait_until_healthy()
    cases = [_Case(context, f"sole-{step.number}-{n}", rng.getrandbits(32)) for n in range(rng.choice(_CASES))]
    async with contextlib.AsyncExitStack() as stack:
        try:
            await _each(case.begin(stack) for case in cases)
        except ERRORS as error:
            raise TimeoutError(f"a transaction failed before the fault: {error!r}") from None
        await _damage_and_check(context, step, cases, clean=rng.random() < 0.2)
    await retried(context, lambda admin: admin.delete_topics([case.topic for case in cases], raise_errors=False))
    if not any(case.damage for case in cases):
        raise NoEffect("no log was changed")


FAULTS = {"damaged-sole-tail": sole_tail}
