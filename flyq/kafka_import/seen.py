"""Records Kafka's log bounds and group offsets in the state, so that an import can finish without Kafka. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flyq.kafka_import.plan import TopicCopy
from flyq.kafka_import.source.groups import SourceGroup, SourceOffset
from flyq.kafka_import.state import SeenGroup, SeenLog, SeenOffset, SeenTopic


class Observation(NamedTuple):
    """All of a Kafka cluster's groups, selected or not, as they were read at `at_ms`, before a run's copy."""

    cluster_id: str
    at_ms: int
    groups: Sequence[SourceGroup]

    def record(self, topics: Sequence[TopicCopy], *, copied: bool) -> None:
        """Replace `seen` in the states of the described `topics`.

        Offsets count as covered only once all topics are `copied`. A group may have written its results to another
        topic, and if the copy lacks those, it must process their input again.
        """
        earlier = {topic.name: topic.state.seen.groups if topic.state.seen else {} for topic in topics}
        groups: dict[str, dict[str, SeenGroup]] = {topic.name: {} for topic in topics}
        for group in self.groups:
            for name in groups if group.error else ():
                if group.name in earlier[name]:
                    groups[name][group.name] = earlier[name][group.name]
            for tp, entry in group.offsets.items():
                if tp.topic in groups:
                    before = earlier[tp.topic].get(group.name, SeenGroup({})).offsets.get(tp.partition, SeenOffset())
                    seen = groups[tp.topic].setdefault(group.name, SeenGroup({}, group.share))
                    seen.offsets[tp.partition] = _updated(before, entry, copied)
        for topic in topics:
            logs = [SeenLog(log.start, log.stable, log.end) for copy in topic.partitions if (log := copy.kafka)]
            topic.state.seen = SeenTopic(self.cluster_id, self.at_ms, logs, groups[topic.name])

    def groups_without_offsets(self) -> list[str]:
        return [group.name for group in self.groups if group.error or (group.active and not group.offsets)]


def _updated(before: SeenOffset, entry: SourceOffset, copied: bool) -> SeenOffset:
    if entry.pending:
        return before
    if copied or (before.covered is not None and entry.offset < before.covered):
        return SeenOffset(entry.offset, entry.offset, entry.metadata)
    return SeenOffset(entry.offset, before.covered, before.metadata)
