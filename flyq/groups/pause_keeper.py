"""Ends pauses at their deadlines, and names and fences the members that do not release. It has no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import PROPOSAL_RETRY_SECONDS, Moment
from flyq.metadata.commands.group_commands import EndPause, NameLateMembers
from flyq.metadata.image.delta import GroupsDelta
from flyq.metadata.image.group_image import NO_GROUP, GroupState
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import holders
from flyq.model.messages.pause import Pause

LATE_SECONDS = 4.0
"""Kafka's clients send a heartbeat every three seconds, so by now a working member has begun to rejoin."""


@dataclass(slots=True)
class _Times:
    """When this coordinator next looks at a pause's members, and may next propose its end."""

    review_at: float
    fence_at: float
    end_at: float = 0.0


class PauseKeeper:
    """Looks after the pauses of the groups that one broker coordinates. It costs nothing while none is paused."""

    def __init__(self, broker_id: int, coordinator: GroupCoordinator, classic: ClassicCoordinator) -> None:
        self._me = broker_id
        self._coordinator, self._classic = coordinator, classic
        self._paused: set[bytes] = set()
        self._times: dict[int, _Times] = {}
        self.metadata(coordinator.image, GroupsDelta((), (), (), restored=True))

    def metadata(self, image: MetadataImage, delta: GroupsDelta) -> None:
        """Note which groups have pauses after a metadata change."""
        if image.groups is None:
            return
        own = {p.number: p.groups for p in image.groups.partitions if p.coordinator == self._me}
        if delta.restored or delta.coordinators:
            self._paused = {group_id for groups in own.values() for group_id, group in groups.items() if group.pauses}
        for number, group_id in delta.groups:
            if number in own and own[number].get(group_id, NO_GROUP).pauses:
                self._paused.add(group_id)
            else:
                self._paused.discard(group_id)

    def tick(self, moment: Moment) -> list[EndPause | NameLateMembers]:
        """Return the commands to propose. A lost one is returned again. Call this about every 0.1 s."""
        groups, known, self._times = self._coordinator.image.groups, self._times, {}
        commands: list[EndPause | NameLateMembers] = []
        for group_id in sorted(self._paused):
            group = (groups.group(group_id) if groups is not None else None) or NO_GROUP
            for pause in group.pauses:
                times = known.get(pause.index) or _Times(moment.now + LATE_SECONDS, moment.now + pause.fence_ms / 1000)
                self._times[pause.index] = times
                if 0 < pause.until_ms <= moment.wall_ms and moment.now >= times.end_at:
                    times.end_at = moment.now + PROPOSAL_RETRY_SECONDS
                    commands.append(EndPause(group_id, pause.index, moment.wall_ms))
                if pause.fence_ms and moment.now >= times.fence_at:
                    times.fence_at = moment.now + pause.fence_ms / 1000  # the rebalance that follows needs time too
                    self._fence(group_id, group, pause, moment)
                if moment.now >= times.review_at:
                    times.review_at = moment.now + PROPOSAL_RETRY_SECONDS
                    if (late := self._late(group_id, group, pause)) != pause.late:
                        commands.append(NameLateMembers(group_id, pause.index, late))
        return commands

    def _late(self, group_id: bytes, group: GroupState, pause: Pause) -> tuple[bytes, ...]:
        """A classic member that does not rejoin keeps all others from releasing, whichever partitions it has."""
        late = self._classic.late_members(group_id)
        return late if late and holders(self._coordinator.image, group, pause) else ()

    def _fence(self, group_id: bytes, group: GroupState, pause: Pause, moment: Moment) -> None:
        for member in self._late(group_id, group, pause) or holders(self._coordinator.image, group, pause):
            if not self._coordinator.fence(group_id, member, moment):
                self._classic.fence(group_id, member, moment)
