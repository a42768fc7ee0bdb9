"""The runner keeps order and commits no unfinished record, however it stops, fails or loses its partition.

The real runner works on one partition of a scripted group. Handlers of lowercase keys return without suspending; the
others end only when the script says so.
"""

from __future__ import annotations

import asyncio
import gc
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flyq import Producer, Retry
from flyq.client.events import Notifier
from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.group.run.confirmation import Confirmation
from flyq.client.group.run.passes import PassRunner
from flyq.client.group.run.runner import Runner, RunnerInputs, RunSettings
from flyq.client.handlers.failure import Failed, Failure
from flyq.client.output_gate import OutputGate
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.timeout_fence import TimeoutFence
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ProducerSettings
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryTimeout, HandlerFailed


class Fatal(BaseException):
    pass


class ScriptedRetry(Retry, frozen=True):
    def pause(self, attempt: int, random: Random) -> float:
        return random.backoff


class Group:
    """Plays the group, the log, the handler and the dead-letter topic, and collects violations."""

    membership = rebalance = None
    group_id = b"g"
    gate = OutputGate("")

    def __init__(self, keys: str, ordering: str, concurrency: int, shutdown: float, kind: type = PassRunner) -> None:
        self.kind = kind
        self.log = [ConsumerRecord("t", 0, n, 0, key.upper().encode(), b"") for n, key in enumerate(keys)]
        self.keys = keys
        self.lanes = keys.upper() if ordering == "key" else "p" * len(keys)
        retry = ScriptedRetry(attempts=3, on=(OSError,))
        self.settings = RunSettings(concurrency, ordering, retry, None, shutdown, False)
        self.assignments = AssignmentState()
        self.in_flight: dict[asyncio.Future[None], int] = {}
        self.finished: set[int] = set()
        self.returned: set[int] = set()
        self.calls: list[int] = []
        self.violations: list[str] = []
        self.committed = 0
        self.backoff = 0.0
        self.readable = asyncio.Event()
        self.closers: list[asyncio.Task[None]] = []
        self.assign()
        self.start()

    def assign(self) -> None:
        self.owned = AssignedPartition((1, 0), 0)
        self.assignments.add(self.owned)
        self.has_session = True
        self.read_from(self.committed)

    def read_from(self, offset: int) -> None:
        self.position = offset
        self.readable.set()

    def start(self) -> None:
        cluster = SimpleNamespace(
            settings=SimpleNamespace(close_timeout_ms=60_000, client_id=""),
            events=Notifier(),
            random=self,
            own=lambda task: None,
            ready_connection=None,
            cache=SimpleNamespace(brokers=()),
        )
        self.runner = self.kind(RunnerInputs(cluster, self, self.poll, self.handle, self.settings, Confirmation))
        self.runner._dead_letters.send = self.dead_letter
        self.paused = None
        self.run = asyncio.create_task(self.runner.run())

    def set_auto_commits(self, enabled: bool) -> None:
        pass

    def restore_auto_commits(self) -> None:
        pass

    def start_committing(self) -> None:
        """`step` commits."""

    def now(self) -> float:
        return 0.0

    def may_finish(self, owned: AssignedPartition) -> bool:
        return self.has_session and not owned.is_removed

    def may_deliver(self, owned: AssignedPartition) -> bool:
        return self.may_finish(owned) and not owned.revoked

    async def commit_processed(self) -> None:
        for done in self.assignments.offsets_to_commit().values():
            self.committed = done.offset
            if not self.finished.issuperset(range(done.offset)):
                self.violations.append(f"committed {done.offset} past an unfinished record")

    async def poll(self, limit: int) -> dict[AssignedPartition, list[ConsumerRecord]]:
        while self.position == len(self.log) or not self.may_deliver(self.owned):
            self.readable.clear()
            await self.readable.wait()
        records, self.position = self.log[self.position :], len(self.log)
        return {self.owned: records}

    def check_start(self, record: ConsumerRecord) -> None:
        order_key = {n for n, each in enumerate(self.lanes) if each == self.lanes[record.offset]}
        if any(n < record.offset for n in order_key - self.finished - self.returned):
            self.violations.append(f"{record.offset} overtook an unfinished record")
        if order_key.intersection(self.in_flight.values()):
            self.violations.append(f"{record.offset} ran beside another record of its lane")
        if not self.has_session:
            self.violations.append(f"{record.offset} started without a session")
        if self.paused is self.owned and not (self.owned.revoked or self.runner._stopping.is_set()):
            self.violations.append(f"{record.offset} started while paused")
        if len(self.in_flight) >= self.settings.concurrency:
            self.violations.append(f"{record.offset} exceeded the concurrency")

    async def handle(self, record: ConsumerRecord) -> None:
        self.check_start(record)
        if self.keys[record.offset].islower():
            self.finished.add(record.offset)
        else:
            await self.work(record)

    async def dead_letter(self, record: ConsumerRecord, attempts: int, failure: Failure) -> None:
        if not isinstance(failure.error, KeyError):
            raise Failed(failure)
        await self.work(record)

    async def work(self, record: ConsumerRecord) -> None:
        outcome = asyncio.get_running_loop().create_future()
        self.in_flight[outcome] = record.offset
        try:
            await outcome
            self.finished.add(record.offset)
        finally:
            del self.in_flight[outcome]

    def end_call(self, action: str, choice: int) -> None:
        if not self.in_flight:
            return
        outcome = list(self.in_flight)[choice % len(self.in_flight)]
        self.backoff = 3600.0 if action == "back off" else 0.0
        if action == "finish":
            outcome.set_result(None)
        else:
            outcome.set_exception(ERRORS[action]())

    async def step(self, action: str, choice: int = 0) -> None:
        if action == "finish" or action in ERRORS:
            self.end_call(action, choice)
        elif action in ("stop", "close now"):
            deadline = asyncio.get_running_loop().time() + (3600 if action == "stop" else 0)
            self.closers.append(asyncio.create_task(self.runner.stop(deadline)))
        elif action == "cancel":
            self.run.cancel()
        elif action == "revoke":
            self.owned.revoked = True
            self.runner._check(boot_time())  # as the run does periodically
        elif action == "expire":
            self.has_session = False
        elif action == "lose":
            self.assignments.remove([self.owned], lost=True)
            self.assign()
        elif action == "pause":
            self.paused = self.owned
            self.runner.pause([self.owned])
        elif action == "resume":
            self.paused = None
            self.runner.resume([self.owned])
        elif action == "seek":
            self.owned.record_seek(0)
            self.read_from(0)
        await self.settle()
        if action == "close now" and self.in_flight:
            self.violations.append("handlers outlived the close")
        if self.run.done():
            assert self.run.cancelled() or isinstance(self.run.exception(), HandlerFailed | None)
            assert not self.in_flight
            assert not self.owned.running_count
            self.read_from(self.committed)
            self.start()
        if self.owned.revoked and self.owned.is_drained:
            self.assignments.remove([self.owned], lost=False)
            self.assign()
        await self.settle()
        assert not self.violations

    async def settle(self) -> None:
        for _ in range(40):
            await asyncio.sleep(0)
        await self.commit_processed()


ERRORS = {
    "retry": OSError,
    "back off": OSError,
    "fail": ValueError,
    "dead letter": KeyError,
    "fatal": Fatal,
    "inner cancel": asyncio.CancelledError,
}
ACTIONS = [*["finish"] * 4, *ERRORS, "stop", "close now", "cancel", "revoke", "expire", "lose", "seek"]
ACTIONS += ["pause", "pause", "resume"]


KINDS = pytest.mark.parametrize("kind", [PassRunner, pytest.param(Runner, marks=pytest.mark.slow)])


@pytest.mark.heavy
@KINDS
@settings(max_examples=400, deadline=None)
@given(
    keys=st.text("ABC", min_size=3, max_size=10) | st.text("ABCabc", min_size=3, max_size=10),
    ordering=st.sampled_from(["key", "key", "partition"]),
    concurrency=st.integers(1, 4),
    shutdown=st.sampled_from([0.0, 3600.0]),
    script=st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 3)), min_size=2, max_size=16),
)
@example(keys="AAAB", ordering="key", concurrency=4, shutdown=3600.0, script=[("back off", 0), ("stop", 0)])
@example(keys="AAAB", ordering="key", concurrency=4, shutdown=3600.0, script=[("fail", 0)])
@example(keys="AAAB", ordering="key", concurrency=4, shutdown=3600.0, script=[("stop", 0), ("cancel", 0)])
@example(keys="AAAB", ordering="key", concurrency=4, shutdown=3600.0, script=[("expire", 0), ("retry", 0)])
# After the seek, a pass begins at the oldest record and skips one whose key is still busy.
@example(keys="bcAdef", ordering="key", concurrency=4, shutdown=3600.0, script=[("seek", 0)])
def test_order_holds(
    kind: type, keys: str, ordering: str, concurrency: int, shutdown: float, script: list[tuple[str, int]]
) -> None:
    async def play() -> None:
        group = Group(keys, ordering, concurrency, shutdown, kind)
        try:
            await group.settle()
            for action, choice in [*script, ("close now", 0), ("lose", 0), *[("finish", 0)] * (len(keys) + 4)]:
                await group.step(action, choice)
            assert group.committed == len(keys)
        finally:
            await group.runner.stop(0)

    asyncio.run(play())


class ScriptedProducer(Producer):
    is_closed = False
    buffered_bytes = 0
    _timeout_fence = None

    def __init__(self) -> None:
        self.settings = ProducerSettings()
        self._writer = SimpleNamespace(buffered_bytes=0, flush=AsyncMock())
        self._timeout_fence = TimeoutFence()
        self.batches: dict[int, Batch] = {}

    def send_nowait(self, offset: int) -> Delivery:
        batch = self.batches.setdefault(offset % 2, Batch("out", 0, 0.0, 0.0))
        batch.add(None, offset, b"", 0, False)
        return Delivery(batch, len(batch.values) - 1)


class SendingGroup(Group):
    """A record is finished when the script acknowledges the batch with its output."""

    def start(self) -> None:
        retry = ScriptedRetry(attempts=100)
        self.settings = self.settings._replace(producer=self.settings.producer or ScriptedProducer(), retry=retry)
        super().start()

    async def handle(self, record: ConsumerRecord, producer: Producer) -> None:
        self.check_start(record)
        if self.keys[record.offset].isupper():
            await asyncio.sleep(0)
        self.returned.add(record.offset)
        self.calls.append(record.offset)
        if self.keys[record.offset] == "d":
            self.finished.add(record.offset)
        else:
            producer.send_nowait(record.offset)

    def end_call(self, action: str, choice: int) -> None:
        if batches := self.settings.producer.batches:
            batch = batches.pop(list(batches)[choice % len(batches)])
            self.backoff = 3600.0 if action == "back off" else 0.0
            self.finished.update(batch.values if action == "finish" else ())
            batch.finish(0, None if action == "finish" else DeliveryTimeout("scripted"))


@KINDS
@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    keys=st.text("abcd", min_size=6, max_size=14) | st.text("ADabcd", min_size=6, max_size=14),
    ordering=st.sampled_from(["key", "key", "partition"]),
    concurrency=st.integers(1, 5),
    shutdown=st.sampled_from([0.0, 3600.0]),
    script=st.lists(st.tuples(st.sampled_from(["finish"] * 8 + ACTIONS), st.integers(0, 1)), max_size=16),
)
def test_order_holds_while_sends_are_unconfirmed(kind, keys, ordering, concurrency, shutdown, script) -> None:
    async def play() -> None:
        group = SendingGroup(keys, ordering, concurrency, shutdown, kind)
        try:
            await group.settle()
            for action, choice in [*script, ("resume", 0)]:
                await group.step(action, choice)
            if {"expire", "back off"} & {action for action, _ in script}:  # only these need a restart
                await group.step("close now")
                await group.step("lose")
            for _ in range(10 * len(keys)):
                if group.committed < len(keys):
                    await group.step("finish")
            assert group.committed == len(keys)
            if "seek" not in dict(script):
                last_calls = list(dict.fromkeys(reversed(group.calls)))[::-1]
                by_lane = sorted(last_calls, key=lambda offset: group.lanes[offset])
                assert by_lane == sorted(range(len(keys)), key=lambda offset: group.lanes[offset])
        finally:
            await group.runner.stop(0)

    asyncio.run(play())


async def test_the_records_of_unconfirmed_keys_share_a_task(monkeypatch) -> None:
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", 3600)
    group, tasks = SendingGroup("abcefg" * 3, "key", 64, 0.0), []
    group.check_start = lambda record: tasks.append(asyncio.current_task())
    await group.settle()
    assert (group.committed, len(tasks), len(set(tasks))) == (0, 18, 1)
    group.end_call("finish", 0)
    await group.step("finish")
    assert group.committed == 18
    await group.runner.stop(0)


async def test_a_key_returns_to_passes_once_its_handler_no_longer_suspends(monkeypatch) -> None:
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", 3600)
    group, tasks = Group("bA" + "a" * 20, "key", 64, 0.0), []
    group.check_start = lambda record: tasks.append(asyncio.current_task())
    await group.settle()
    await group.step("finish")
    assert (group.committed, len(set(tasks))) == (22, 2)
    await group.runner.stop(0)


async def test_keys_that_return_to_passes_keep_the_order_of_offsets(monkeypatch) -> None:
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", 3600)
    monkeypatch.setattr("flyq.client.group.run.passes.SHORT_SECONDS", 3600)
    group, started = Group("cAcB" + "ab" * 10, "key", 64, 0.0), []
    group.check_start = lambda record: started.append(record.offset)
    await group.settle()
    group.end_call("finish", 0)
    group.end_call("finish", 1)
    await group.settle()
    assert started == list(range(24))
    await group.runner.stop(0)


async def test_one_pass_that_finishes_no_record_does_not_give_each_record_a_task(monkeypatch) -> None:
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", 3600)
    group, tasks = Group("aBCdefg", "key", 64, 0.0), []
    group.check_start = lambda record: tasks.append(asyncio.current_task())
    await group.settle()
    assert (len(tasks), len(set(tasks))) == (7, 3)
    await group.runner.stop(0)


@pytest.mark.parametrize("event", ["fork", "cancel", "seek", "abort"])
async def test_a_series_ends_when_a_handler_changes_its_conditions(monkeypatch, event) -> None:
    def exit_fork(error):
        raise Fatal

    def on_start(record):
        tasks.append(asyncio.current_task())
        match event if record.offset == 3 else None:
            case "fork":
                monkeypatch.setattr("flyq.client.handlers.attempts._forks", -1)
            case "cancel":
                tasks[0].cancel()
            case "seek":
                group.owned.tracker = None
            case "abort":
                group.runner._abort()

    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", 3600)
    monkeypatch.setattr("flyq.client.handlers.attempts.exit_fork", exit_fork)
    group, tasks = Group("abcdefg", "key", 64, 0.0), []
    group.check_start = on_start
    await group.settle()
    await group.runner.stop(0)
    await asyncio.gather(group.run, return_exceptions=True)
    assert tasks.count(tasks[0]) == 4
    assert group.committed == {"cancel": 7, "seek": 0}.get(event, 3)


async def test_a_base_exception_is_reported_by_the_run_and_not_by_asyncio() -> None:
    loop, reports = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: reports.append(context["message"]))
    group = Group("AB", "key", 2, 3600.0)
    await group.settle()
    for choice in range(2):  # the first handler runs in a pass, and the second in its own task
        group.end_call("fatal", choice)
    await asyncio.wait([group.run])
    assert isinstance(group.run.exception(), HandlerFailed) and isinstance(group.run.exception().__cause__, Fatal)
    assert group.committed == 0
    del group
    await asyncio.sleep(0)  # the callback that resumed this task refers to the run
    gc.collect()
    assert not reports
