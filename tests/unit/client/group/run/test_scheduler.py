"""The scheduler keeps order within each lane, respects the concurrency limit and loses no record."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.client.group.run.scheduler import KeyedScheduler


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(st.lists(st.integers(0, 4), max_size=60), st.integers(1, 6), st.randoms(use_true_random=False), st.booleans())
def test_order_and_concurrency(lanes_of: list[int], concurrency: int, random: object, give_back: bool) -> None:
    lanes = KeyedScheduler(concurrency)
    running_count: dict[object, int] = {}
    done: dict[object, list[int]] = {}
    added = 0
    while added < len(lanes_of) or lanes.waiting or running_count:
        choice = random.randrange(4)  # type: ignore[attr-defined]
        if choice == 0 and added < len(lanes_of):
            lanes.add(lanes_of[added], added)
            added += 1
        elif choice == 1 and running_count:
            lane = random.choice(sorted(running_count, key=str))  # type: ignore[attr-defined]
            done.setdefault(lane, []).append(running_count.pop(lane))
            lanes.done(lane)
        else:
            found = lanes.take()
            if found is None:
                busy = set(running_count)
                ended = {item for items in done.values() for item in items}
                free = {lane for n, lane in enumerate(lanes_of[:added]) if n not in ended} - busy
                assert len(running_count) == concurrency or not free, "work waits though there is room"
                continue
            lane, item = found
            assert lane not in running_count
            if give_back and random.random() < 0.3:  # type: ignore[attr-defined]
                lanes.put_back(lane, item)
            else:
                running_count[lane] = item
        assert lanes.running_count == len(running_count) <= concurrency
    assert done == {lane: [n for n, of in enumerate(lanes_of) if of == lane] for lane in set(lanes_of)}


def test_lanes_take_turns() -> None:
    lanes = KeyedScheduler(1)
    for item in ("a1", "a2", "a3", "b1"):
        lanes.add(item[0], item)
    order = []
    while (found := lanes.take()) is not None:
        order.append(found[1])
        lanes.done(found[0])
    assert order == ["a1", "b1", "a2", "a3"]
    assert lanes.waiting == 0
