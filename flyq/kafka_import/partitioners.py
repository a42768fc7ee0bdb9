"""Gives each copy the partitioner that placed its keys, so that FlyQ's producers keep them in their partitions."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

from flyq.kafka_import.batches import CHUNK_BYTES
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.plan import PartitionCopy, TopicCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.settings import PARTITIONER
from flyq.model.limits import KIB
from flyq.records.header import iter_headers
from flyq.records.key_sample import KeySample

_PARTITIONS, _OFFSETS, _BYTES = 16, 200, 256 * KIB
"""The sample has the last offsets of some partitions, because older keys may date from a lower partition count."""
_MIN_RECORDS, _MAX_READS = 50, 8


class PartitionerMatcher:
    """Samples the closed copies instead of Kafka, whose reads can be slow. Methods raise `FlyqError`."""

    def __init__(self, flyq: Destination, report: Report) -> None:
        self._flyq, self._report = flyq, report
        self._large_batches = asyncio.Lock()

    async def choose(self, topic: TopicCopy) -> None:
        """Put the partitioner in the topic's state, unless the user or the source has chosen one."""
        configs, state = topic.new.configs, topic.state
        if PARTITIONER in state.overrides or PARTITIONER in topic.kafka_settings:
            state.partitioner = ""
            return
        if len(topic.partitions) == 1:
            return
        sample = KeySample(len(topic.partitions))
        async with self._large_batches if int(configs.get("max.message.bytes", 0)) > CHUNK_BYTES else nullcontext():
            for copy in [copy for copy in topic.partitions if copy.start < copy.end][:_PARTITIONS]:
                await self._add_latest(copy, sample)
        name, doubt = choose_partitioner(sample, state.partitioner)
        state.partitioner = name
        if doubt:
            self._report.warn(
                f"{topic.name}: {doubt}, so FlyQ's producers may send a key to another partition than its records; "
                f"choose a partitioner with `flyq admin configs alter {topic.name} -c partitioner=NAME`"
            )

    async def apply(self, topic: TopicCopy) -> None:
        """Set the chosen partitioner. Save the state first, or a later run could take the setting for the user's."""
        if (name := topic.state.partitioner) and name != topic.new.configs.get(PARTITIONER):
            await self._flyq.set_partitioner(topic, name)
            topic.new.configs[PARTITIONER] = topic.state.settings[PARTITIONER] = name

    async def _add_latest(self, copy: PartitionCopy, sample: KeySample) -> None:
        """Go further back if aborted transactions or compaction have left few records at the last offsets."""
        end, size = copy.end, 0
        for _ in range(_MAX_READS):
            offset = max(copy.start, end - _OFFSETS)
            sample.add(copy.tp.partition, batches := await self._flyq.read_batches(copy, offset, _BYTES))
            headers, size = [header for _, header in iter_headers(batches)], size + len(batches)
            end = headers[0].base_offset if headers else offset
            if end <= copy.start or size >= _BYTES or sum(header.record_count for header in headers) >= _MIN_RECORDS:
                return


def choose_partitioner(sample: KeySample, earlier: str) -> tuple[str, str]:
    """Return the only partitioner that matches, or else the `earlier` one. Also return any reason to doubt it."""
    if not sample:
        return earlier, "its latest batches are too large to sample, or invalid" * (sample.skipped and not earlier)
    placed = sample.placed_by()
    matches = [name for name, keys in placed.items() if keys == len(sample)]
    if len(matches) == 1:
        return matches[0], ""
    if matches:
        return earlier, f"{' and '.join(matches)} all match the {len(sample)} sampled key(s)" * (earlier not in matches)
    [(best, keys)] = placed.most_common(1)
    return earlier, f"no known hash matches all {len(sample)} sampled key(s) (at best {keys}, with {best})"
