"""Plan replica placement with few moves. Deterministic and without I/O.

The goals, in order of priority, are to spread each partition over racks, to even out each topic's preferred leaders, to
give the brokers equal numbers of replicas (their *load*), and to even out the leaders of all topics together. Of the
moves that serve these goals, those that spread a topic's replicas are preferred.

A broker without a rack counts as a separate rack. Log sizes only decide whether a replica fits on a broker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from flyq.client.admin.leaders import Leaders
from flyq.model.errors import InvalidReplicationFactor, InvalidRequest
from flyq.model.ids import TopicPartition
from flyq.model.racks import count_by_rack, rack_of
from flyq.model.units import format_size


class Planner:
    """Computes a placement. Each public method updates the `replicas` attribute, which holds the result.

    Args:
        racks: The rack of every broker, or an empty string.
        available: The brokers that may receive replicas.
        replicas: The brokers that currently hold each partition, with the preferred leader first.
        sizes: The size of each partition's log, where known.
        free_bytes: The usable disk space of each broker, where known. Negative if its disk is full.
    """

    def __init__(
        self,
        racks: Mapping[int, str],
        available: Collection[int],
        replicas: Mapping[TopicPartition, Sequence[int]],
        sizes: Mapping[TopicPartition, int] | None = None,
        free_bytes: Mapping[int, int] | None = None,
    ) -> None:
        self._initial = replicas
        self._sizes = sizes or {}
        self._free_bytes = dict(free_bytes or {})
        self.replicas = {tp: list(brokers) for tp, brokers in sorted(replicas.items())}
        self._racks = racks
        self._available = sorted(available)
        self._load = Counter(broker for brokers in replicas.values() for broker in brokers)
        self._topic_load = Counter((tp.topic, broker) for tp, brokers in replicas.items() for broker in brokers)

    def drain(self, partitions: Iterable[TopicPartition], brokers: Collection[int]) -> None:
        """Move the replicas off `brokers`, which must not be in `available`. Raises `InvalidReplicationFactor`."""
        for tp in partitions:
            replicas = self.replicas[tp]
            for old in [broker for broker in replicas if broker in brokers]:
                kept_replicas = [broker for broker in replicas if broker not in brokers]
                self._replace(tp, old, self._best_addition(tp, kept_replicas, len(replicas)))

    def resize(self, tp: TopicPartition, factor: int, isr: Collection[int]) -> None:
        """Add or drop replicas, dropping those outside `isr` first. Raises `InvalidReplicationFactor`."""
        replicas = self.replicas[tp]

        def keep_priority(broker: int) -> tuple[int, ...]:
            in_rack = count_by_rack(self._racks, replicas)[self._rack(broker)]
            return broker in isr, broker in self._available, -in_rack, broker == replicas[0], -self._load[broker]

        while len(replicas) > factor:
            replicas.remove(old := min(replicas, key=keep_priority))
            self._adjust_load(tp, old, -1)
        while len(replicas) < factor:
            replicas.append(new := self._best_addition(tp, replicas, factor))
            self._adjust_load(tp, new, 1)

    def rebalance(self) -> None:
        """Even out replicas and preferred leaders. Replicas on unavailable brokers stay where they are."""
        if not self._available:
            return
        for tp in self.replicas:
            self._spread_over_racks(tp)
        load = self._load
        mean = sum(load[broker] for broker in self._available) / len(self._available)

        def towards_mean(topic: str, old: int, new: int) -> bool:
            return load[old] > mean > load[new]

        leaders = Leaders(self.replicas, {broker for broker in self._available if self._free_bytes.get(broker, 0) >= 0})
        # Make the most useful moves first, so that a broker rarely receives a replica and then has to give one up.
        self._move_while(leaders, lambda *move: towards_mean(*move) and self._topic_gap(*move) > 1)
        self._move_while(leaders, towards_mean)
        previous = None
        while previous != self.replicas:  # this ends, because each change serves a goal and harms no higher one
            previous = {tp: list(replicas) for tp, replicas in self.replicas.items()}
            self._move_while(leaders, lambda *move: True)
            for topic in leaders.topics:
                self._even_leaders(leaders, topic)
            leaders.even_totals()

    def _spread_over_racks(self, tp: TopicPartition) -> None:
        replicas = self.replicas[tp]
        for old in sorted(replicas, key=lambda broker: -self._load[broker]):
            others = [broker for broker in replicas if broker != old]
            if old in self._available and self._rack_count(others) == self._rack_count(replicas):
                new = self._best_addition(tp, others, len(replicas))
                if self._rack_gain(tp, old, new) > 0:
                    self._replace(tp, old, new)

    def _move_while(self, leaders: Leaders, allowed: Callable[[str, int, int], bool]) -> None:
        """Move replicas to less loaded brokers while `allowed(topic, old, new)` permits a move.

        The loop ends because every move is between brokers whose replica counts differ by at least two.
        """
        load, moved = self._load, True
        while moved:
            moved = False
            for tp, replicas in self.replicas.items():
                moves = [
                    (self._topic_gap(tp.topic, old, new), load[old] - load[new], old, new)
                    for old in replicas
                    if old in self._available
                    for new in self._available
                    if load[old] - load[new] > 1 and new not in replicas and allowed(tp.topic, old, new)
                    if self._fits(tp, new)
                ]
                for _, _, old, new in sorted(moves, reverse=True):
                    if self._rack_gain(tp, old, new) >= 0 and self._try_move(leaders, tp, old, new):
                        moved = True
                        break

    def _try_move(self, leaders: Leaders, tp: TopicPartition, old: int, new: int) -> bool:
        """Move a replica, unless that would make its topic's leaders less even. Return whether it moved."""
        if old != self.replicas[tp][0]:
            self._replace(tp, old, new)
            return True
        if leaders.gap(tp.topic, old, new) < 1:
            in_return = next((other for other in leaders.led_by(tp.topic, new) if old in self.replicas[other]), None)
            if in_return is None:
                return False
            leaders.elect(in_return, old)
        self._replace_and_elect(leaders, tp, old, new)
        return True

    def _even_leaders(self, leaders: Leaders, topic: str) -> None:
        """Even out a topic's leaders, and move replicas for that only if reordering them is not enough."""
        if leaders.uneven_pairs(topic):
            leaders.even_topic(topic)
        while move := next(self._moves_for_leaders(leaders, topic), None):
            self._replace_and_elect(leaders, *move)

    def _moves_for_leaders(self, leaders: Leaders, topic: str) -> Iterator[tuple[TopicPartition, int, int]]:
        for busy, new in leaders.uneven_pairs(topic):
            for tp in leaders.led_by(topic, busy):
                if new not in self.replicas[tp] and self._fits(tp, new):
                    for old in sorted(self.replicas[tp], key=lambda broker: -self._load[broker]):
                        if old in self._available and self._rack_gain(tp, old, new) >= 0:
                            yield tp, old, new

    def _replace_and_elect(self, leaders: Leaders, tp: TopicPartition, old: int, new: int) -> None:
        self.replicas[tp].append(new)
        leaders.elect(tp, new)
        self.replicas[tp].remove(old)
        self._adjust_load(tp, old, -1)
        self._adjust_load(tp, new, 1)

    def _best_addition(self, tp: TopicPartition, kept_replicas: Sequence[int], factor: int) -> int:
        candidates = [broker for broker in self._available if broker not in kept_replicas]
        if not candidates:
            raise InvalidReplicationFactor(
                f"{tp} needs {factor} replicas, but only {len(kept_replicas)} brokers can hold one; "
                "add or start a broker, or use a lower replication factor"
            )
        fitting = [broker for broker in candidates if self._fits(tp, broker)]
        if not fitting:
            raise InvalidRequest(
                f"{tp} ({format_size(self._sizes.get(tp, 0))}) does not fit on the disk of broker "
                f"{' or '.join(map(str, candidates))}, counting the other moves; free disk space or add a broker"
            )
        racks = count_by_rack(self._racks, kept_replicas)
        return min(fitting, key=lambda b: (racks[self._rack(b)], self._load[b], self._topic_load[tp.topic, b]))

    def _fits(self, tp: TopicPartition, broker: int) -> bool:
        return (
            broker in self._initial[tp]
            or broker not in self._free_bytes
            or self._sizes.get(tp, 0) <= self._free_bytes[broker]
        )

    def _replace(self, tp: TopicPartition, old: int, new: int) -> None:
        replicas = self.replicas[tp]
        replicas[replicas.index(old)] = new
        self._adjust_load(tp, old, -1)
        self._adjust_load(tp, new, 1)

    def _adjust_load(self, tp: TopicPartition, broker: int, change: int) -> None:
        self._load[broker] += change
        self._topic_load[tp.topic, broker] += change
        # Moving an existing replica away frees no space here, because its log is deleted only after the move finishes.
        if broker in self._free_bytes and broker not in self._initial[tp]:
            self._free_bytes[broker] -= change * self._sizes.get(tp, 0)

    def _topic_gap(self, topic: str, old: int, new: int) -> int:
        """Return how many more replicas of the topic broker `old` has than broker `new`."""
        return self._topic_load[topic, old] - self._topic_load[topic, new]

    def _rack(self, broker: int) -> str | int:
        return rack_of(self._racks, broker)

    def _rack_gain(self, tp: TopicPartition, old: int, new: int) -> int:
        """Return how many more of the partition's other replicas share a rack with `old` than with `new`."""
        others = [self._rack(broker) for broker in self.replicas[tp] if broker != old]
        return others.count(self._rack(old)) - others.count(self._rack(new))

    def _rack_count(self, brokers: Iterable[int]) -> int:
        return len(set(map(self._rack, brokers)))
