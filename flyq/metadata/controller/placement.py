"""Deterministic replica placement, based on the brokers and the partition count (M7)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from flyq.metadata.image.image import BrokerState, MetadataImage


def place(brokers: Sequence[BrokerState], first: int, count: int, replication_factor: int) -> list[tuple[int, ...]]:
    """Return the replicas of `count` partitions, each with its preferred leader first.

    `replication_factor` must not exceed the number of brokers. The brokers form a ring (see `_ring`). Leaders are
    assigned round-robin from ring position `first`, so consecutive partitions have different leaders, also across
    topics if each topic's `first` is the position at which the previous topic ended. Followers are the next brokers on
    the ring after a shift that grows with each round, which spreads each leader's followers. Brokers in racks that the
    partition does not use yet are preferred, and a broker without a rack counts as a separate rack.
    """
    return _place(brokers, first, count, replication_factor, _choose_across_racks)


def _place(
    brokers: Sequence[BrokerState],
    first: int,
    count: int,
    replication_factor: int,
    choose: Callable[[Sequence[BrokerState], Sequence[BrokerState], int], list[BrokerState]],
) -> list[tuple[int, ...]]:
    ring = _ring(brokers)
    size = len(ring)
    assignment = []
    for number in range(first, first + count):
        leader = ring[number % size]
        shift = number // size % max(size - 1, 1)
        others = [ring[(number + 1 + (shift + step) % (size - 1)) % size] for step in range(size - 1)]
        assignment.append(tuple(broker.broker_id for broker in choose([leader], others, replication_factor)))
    return assignment


def position_after_leader(brokers: Sequence[BrokerState], leader: int, at_least: int) -> int:
    """Return the lowest `first >= at_least` with which `place` starts at the broker after `leader` on the ring.

    The new partitions of a topic then continue its round-robin order.
    """
    ids = [broker.broker_id for broker in _ring(brokers)]
    after = (ids.index(leader) + 1) % len(ids) if leader in ids else 0
    return at_least + (after - at_least) % len(ids)


def place_on_usable(
    image: MetadataImage,
    first: int,
    count: int,
    replication_factor: int,
    min_insync: int,
    last_leader: int | None = None,
) -> list[list[int]]:
    """Like `place`, but fill the racks evenly, and avoid brokers that are fenced or impaired.

    Such brokers are used only as followers: if there are too few others, or if a fenced one adds a rack and
    `min_insync` usable replicas remain. Impaired brokers are not avoided if every unfenced broker is impaired.
    Only the proposer of a command calls this, so unlike `place` it may change between releases.

    When partitions are added to a topic, `last_leader` is the preferred leader of its last existing partition. Returns
    an empty list if `place` is as good, or if the partitions cannot be placed at all.
    """
    brokers = image.assignable_brokers
    live = [broker for broker in brokers if not broker.fenced]
    usable = [broker for broker in live if broker.broker_id not in image.impaired] or live
    if not usable or not 1 <= replication_factor <= len(brokers):
        return []
    if last_leader is not None:
        first = position_after_leader(usable, last_leader, first)
    if len(usable) == len(brokers) and _default_is_even(brokers, replication_factor):
        return []
    on_usable = _place(usable, first, count, min(replication_factor, len(usable)), _choose_evenly)
    if len(usable) == len(brokers):
        return [list(replicas) for replicas in on_usable]
    avoided = _ring([broker for broker in brokers if broker not in usable])
    assignment = []
    for number, replicas in enumerate(on_usable, first):
        shift = number % len(avoided)
        preferred, others = [image.brokers[broker] for broker in replicas], avoided[shift:] + avoided[:shift]
        stopped = [broker for broker in others if broker.broker_id not in image.impaired]
        chosen = _choose_evenly(preferred[:min_insync], preferred[min_insync:] + stopped, replication_factor)
        chosen = _choose_evenly(chosen, [broker for broker in others if broker not in chosen], replication_factor)
        assignment.append([broker.broker_id for broker in chosen])
    return assignment


def _default_is_even(brokers: Sequence[BrokerState], replication_factor: int) -> bool:
    """Whether `place` fills the racks evenly at every position, since concurrent commands can change the position."""
    sizes = Counter(map(_rack, brokers))
    if replication_factor <= len(sizes) + 1 or len(sizes) == 1:
        return True
    racks = {broker.broker_id: _rack(broker) for broker in brokers}
    for replicas in place(brokers, 0, len(brokers) * (len(brokers) - 1), replication_factor):
        used = Counter(racks[broker] for broker in replicas)
        if any(used[rack] < min(size, max(used.values()) - 1) for rack, size in sizes.items()):
            return False
    return True


def _choose_evenly(initial: Sequence[BrokerState], others: Sequence[BrokerState], count: int) -> list[BrokerState]:
    """Repeatedly add the first of `others` whose rack has the fewest replicas."""
    chosen, remaining, used = list(initial), list(others), Counter(map(_rack, initial))
    while remaining and len(chosen) < count:
        counts = [used[_rack(broker)] for broker in remaining]
        chosen.append(remaining.pop(counts.index(min(counts))))
        used[_rack(chosen[-1])] += 1
    return chosen


def _choose_across_racks(
    initial: Sequence[BrokerState], others: Sequence[BrokerState], count: int
) -> list[BrokerState]:
    """Add one broker of each unused rack, and then any. Stored commands replay with this, so it must not change."""
    chosen, racks = list(initial), set(map(_rack, initial))
    skipped = []
    for broker in others:
        if len(chosen) < count and _rack(broker) not in racks:
            chosen.append(broker)
            racks.add(_rack(broker))
        else:
            skipped.append(broker)
    return chosen + skipped[: count - len(chosen)]


def _ring(brokers: Sequence[BrokerState]) -> list[BrokerState]:
    """Order the brokers by id, interleaved by rack, so that neighbours are in different racks where possible."""
    racks: dict[tuple[int, str], list[BrokerState]] = {}
    for broker in sorted(brokers, key=lambda b: b.broker_id):
        racks.setdefault(_rack(broker), []).append(broker)
    columns = list(racks.values())
    row_count = max((len(column) for column in columns), default=0)
    return [column[row] for row in range(row_count) for column in columns if row < len(column)]


def _rack(broker: BrokerState) -> tuple[int, str]:
    return (0, broker.rack) if broker.rack is not None else (1 + broker.broker_id, "")
