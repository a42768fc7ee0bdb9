"""What the acknowledgement of a measured produce request waits for: this broker's disk first, then the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from flyq.broker.services.interfaces import Services
from flyq.model.ids import PartitionId
from flyq.protocol.request import Stages


class AckStages:
    """Made when everything is appended that could be; `acknowledged` ends it. `waiting` are the partitions of which the
    outcome is not known yet. There is no stage `fsync` where acknowledgements do not wait for the disk, and none called
    `replicate` where nobody else has to have the records."""

    def __init__(self, stages: Stages, services: Services, waiting: Sequence[PartitionId], acks: int) -> None:
        self._stages = stages
        self._leave: list[Callable[[], None]] = []
        self._unflushed = 0
        image = services.image()
        states = [image.partition(partition_id) for partition_id in waiting]
        self._others = acks < 0 and any(state is not None and len(state.replicas) > 1 for state in states)
        if services.when_flushed is None:
            return
        for partition_id in waiting:
            partition = services.partitions.get(partition_id)
            if partition.config.flush_policy == "group":
                self._unflushed += 1
                self._leave.append(services.when_flushed(partition_id, partition.log_end_offset, self._flushed))

    def _flushed(self) -> None:
        self._unflushed -= 1
        if not self._unflushed:
            self._stages.mark("fsync")

    def acknowledged(self) -> None:
        """All is known, or the time is over."""
        self._stages.mark("replicate" if self._others else "")
        for leave in self._leave:
            leave()
