"""The timeout fence on an accumulator, with time passed as an argument."""

import asyncio

import pytest

from flyq.client.producer.sequences import Identity
from flyq.model import errors as e
from tests.support.clients.accumulator import Rig, put, topic
from tests.support.clients.fence_holder import Holder


@pytest.fixture
async def rig():
    made = Rig()
    made.sequencer.set_identity(Identity(7, 0))
    made.acc.fence.bind(made.acc.fail_fenced, lambda: None)
    return made


def attach(rig, **options):
    rig.acc.fence.attach(holder := Holder(**options))
    return holder


def outcome(batch):
    assert isinstance(batch.error, e.DeliveryTimeout) and "an earlier record of this partition" in batch.error.message
    return batch.error.details["outcome"]


async def test_a_timeout_fails_the_later_records_of_only_its_partition(rig):
    (first,), (later,) = rig.put(b"a"), rig.put(b"b", now=5.0)
    other = topic(rig.acc, name="other")
    put(rig.acc, other, b"c", 5.0)
    were_done = []
    attach(rig, during_timeout=lambda: were_done.append(first.done))
    rig.acc.expire(10.0)
    assert were_done == [False] and rig.acc.ready(10.0) == other.queues
    await asyncio.sleep(0)
    assert outcome(later) == "not written" and were_done == [False]

    (new,) = rig.put(b"d", now=11.0)
    assert not new.done and rig.acc.ready(11.0) == other.queues
    await asyncio.sleep(0)
    assert outcome(new) == "not written"


@pytest.mark.parametrize("has_holder", [False, True])
async def test_later_records_are_sent_unless_a_holder_wants_the_fence(rig, has_holder):
    if has_holder:
        attach(rig, wants_fence=False)
    rig.put(b"a")
    rig.put(b"b", now=5.0)
    rig.acc.expire(10.0)
    await asyncio.sleep(0)
    assert not rig.acc.fence.is_up and rig.acc.ready(10.0) == [rig.queue]


@pytest.mark.parametrize("is_unknown", [False, True])
async def test_a_batch_in_flight_is_not_sent_again_after_the_fence_goes_down(rig, is_unknown):
    holder = attach(rig)
    rig.put(b"a")
    (later,) = rig.put(b"b", now=5.0)
    assert len(rig.take(5.0)) == 2
    rig.acc.expire(10.0)
    rig.acc.fence.release(holder)
    await asyncio.sleep(0)
    assert outcome(later) == "unknown" and holder.lowerings == 1
    rig.fail(e.ConnectionLost() if is_unknown else e.NotLeader(), unknown=is_unknown, now=11.0)
    assert rig.acc.is_idle and rig.acc.buffered == 0

    rig.put(b"a", now=12.0)
    assert rig.acc.lacks_identity == is_unknown, "a new epoch keeps the lost request from being stored later"
    rig.sequencer.set_identity(Identity(7, 1))
    assert rig.take(12.0) == [(7, int(is_unknown), 0)]


@pytest.mark.parametrize(
    ("error", "fences"), [(e.ConnectionLost(), True), (e.RejectedByValidator(), False), (e.NotAuthorized(), False)]
)
async def test_a_refusal_is_no_timeout(rig, error, fences):
    attach(rig)
    rig.put(b"a")
    rig.take()
    assert rig.acc.failed(rig.queue, error, unknown=False, now=1.0, retry=False)
    assert rig.acc.fence.is_up == fences


async def test_an_attempt_that_cannot_be_repeated_raises_the_fence(rig):
    attach(rig)
    (first,) = rig.put(b"a")
    rig.take()
    rig.fail(e.ConnectionLost(), unknown=True)
    rig.take(1.0)
    rig.fail(e.UnknownProducer(), now=1.0)
    assert isinstance(first.error, e.DeliveryUnknown) and rig.acc.fence.is_up


async def test_the_fence_goes_down_after_its_last_holder(rig):
    fence = rig.acc.fence
    releasing, leaving, watching = attach(rig), attach(rig), attach(rig, wants_fence=False)
    rig.put(b"a")
    rig.acc.expire(10.0)
    await asyncio.to_thread(fence.release, releasing)
    assert fence.is_up
    (stopped,) = rig.put(b"b", now=11.0)
    fence.detach(leaving)
    await asyncio.sleep(0)
    assert not fence.is_up and outcome(stopped) == "not written"
    assert [each.lowerings for each in (releasing, leaving, watching)] == [1, 0, 1]
    rig.put(b"c", now=12.0)
    assert rig.acc.ready(12.0) == [rig.queue]


@pytest.mark.parametrize("method", ["release", "detach"])
async def test_a_holder_may_let_go_before_its_answer_has_arrived(rig, method):
    holder = attach(rig, during_timeout=lambda: getattr(rig.acc.fence, method)(holder))
    rig.put(b"a")
    (later,) = rig.put(b"b", now=5.0)
    rig.acc.expire(10.0)
    await asyncio.sleep(0)
    assert outcome(later) == "not written" and not rig.acc.fence.is_up
