"""The stored state of dead letters, compared with a set of waiting offsets."""

from random import Random

import pytest

from flyq.broker.services.dead_letters.plan import PartitionPlan
from flyq.model.dead_letters import Settled, decode_settled
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition


def scanned(stored, log):
    """`log` maps offsets to timestamps."""
    plan = PartitionPlan(TopicPartition("t", 0), stored, max(stored.offset, min(log)))
    return plan, [offset for offset in log if offset >= stored.offset and plan.add(offset, log[offset])]


def settle(plan, offsets):
    state = plan.settle(offsets)
    return decode_settled(state.offset, state.metadata())


@pytest.mark.parametrize("seed", range(20))
def test_only_the_selected_letters_are_settled(seed):
    random, stored, log, done = Random(seed), Settled(), {}, set()
    for step in range(12):
        log |= {offset: random.randrange(99) for offset in sorted(random.sample(range(30 * step, 30 * step + 30), 18))}
        log = dict(list(log.items())[random.randrange(9) :])  # retention
        plan, waiting = scanned(stored, log)
        assert waiting == [offset for offset in log if offset not in done]
        plan.settle(waiting, dry_run=True)
        for _ in range(random.randrange(3)):
            selected = random.sample(waiting, random.randint(0, len(waiting)))
            stored = settle(plan, selected)
            done.update(selected)
        start, end = sorted(random.sample(range(400), 2))
        assert stored.count_waiting(start, end, 0) == sum(stored.count_waiting(n, n + 1, 0) for n in range(start, end))
        ends = [n + 1 for n in range(end) if stored.is_waiting(n, 0)]
        assert stored.waiting_end(end, 0) == max(ends, default=min(end, stored.offset))


@pytest.mark.parametrize("seed", range(20))
def test_skipped_offsets_keep_their_state(seed):
    random, stored, done = Random(seed), Settled(), set()
    for _ in range(12):
        plan, position, selected = PartitionPlan(TopicPartition("t", 0), stored, stored.offset), stored.offset, []
        while position < 300:
            end = min(300, position + random.randint(1, 40))
            if random.random() < 0.5:
                plan.skip(position, end)
            else:
                selected += [offset for offset in range(position, end) if plan.add(offset, 5) and random.random() < 0.4]
            position = end
        stored = settle(plan, selected)
        done.update(selected)
        assert {offset for offset in range(310) if not stored.is_waiting(offset, 5)} == done
        start = random.randrange(300)
        assert stored.next_waiting(start) == min(set(range(start, 301)) - done)


def test_letters_that_reuse_offsets_after_a_data_loss_are_waiting():
    stored = settle(scanned(Settled(), {0: 5, 1: 5, 2: 5, 3: 5})[0], [1, 2, 3])
    log = {0: 5, 1: 5, 2: 6, 3: 6}
    plan, waiting = scanned(stored, log)
    assert waiting == [0, 2, 3]
    assert scanned(settle(plan, [3]), log)[1] == [0, 2]


def test_a_rewound_offset_drops_the_bitmap():
    assert decode_settled(2, Settled(5, b"\xfe", 9).metadata()) == Settled(2)


def test_the_limit_refuses_only_large_scattered_selections():
    plan, waiting = scanned(Settled(), dict.fromkeys(range(40_000), 1_800_000_000_000))
    plan.settle(Random(1).sample(waiting[:24_000], 12_000), dry_run=True)
    with pytest.raises(FlyqError, match="too many scattered letters"):
        plan.settle(Random(1).sample(waiting, 20_000))
    assert settle(plan, waiting[1:]).count_waiting(0, 40_000, 0) == 1
