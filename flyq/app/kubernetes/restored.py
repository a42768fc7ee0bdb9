"""How brokers continue from restored volumes, which may lack votes and records that they acknowledged. No I/O.

A restored voter normally rejoins like one that lost its disk (RF18). If no full member is left, the voter with the
newest log chooses a bare majority, including itself, to remain full members. The first leader needs all their votes,
so its log is as new as any.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from flyq.app.kubernetes.pod import Pod
from flyq.app.kubernetes.state import RECOVERY_MANUAL
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.errors import NotReady


class VoterReport(msgspec.Struct, frozen=True):
    """The state of a voter's volume.

    Attributes:
        full_member: Whether the voter may vote. A restored voter that is still waiting may not.
        claim: The UID of the volume's claim.
        log_end: The last Raft term and index, while a restored copy of a full member is waiting.
        quorum: The claims that were chosen to remain full members, if this is one of them.
    """

    full_member: bool = False
    claim: str = ""
    log_end: tuple[int, int] | None = None
    quorum: tuple[str, ...] = ()


class ReplicaReport(msgspec.Struct, frozen=True):
    """The last leader epoch and the end offset of a broker's replicas of `unelectable` partitions, by `report_key`."""

    incarnation: int
    log_ends: dict[str, tuple[int, int]]


def choose_quorum(pod: Pod, own: VoterReport, others: Mapping[int, VoterReport | None]) -> tuple[str, ...]:
    """Return the claims with which a restored voter remains a full member, or () if it must rejoin.

    `others` has each other voter's report by ordinal, or None if it did not respond. Raises `NotReady` to wait.
    """
    release, majority = pod.release, (len(others) + 1) // 2 + 1
    reports = {ordinal: report for ordinal, report in others.items() if report is not None}
    for report in reports.values():
        if own.claim in report.quorum:
            return report.quorum
    members = sum(report.full_member for report in reports.values())
    if members >= majority:
        return ()
    if not members and len(reports) == len(others):
        copies = sorted(((r.log_end, r.claim) for r in (own, *reports.values()) if r.log_end), reverse=True)
        if copies and copies[0][1] == own.claim:
            return tuple(claim for _, claim in copies[:majority])
    awaited = [f"{release.name}-{n}" for n, report in sorted(others.items()) if not (report and report.full_member)]
    message = f"this volume was restored and may lack acknowledged writes; waiting for {', '.join(awaited)}"
    if members:
        survivor = Pod(release, min(ordinal for ordinal, report in reports.items() if report.full_member))
        message += (
            ". If their original volumes are gone for good, accept the loss of what only those had with "
            f"`{survivor.exec_command} flyq kubernetes recover`"
        )
    raise NotReady(f"{message}; see {RECOVERY_MANUAL}#volume-snapshots")


def unelectable(image: MetadataImage) -> Iterator[PartitionState]:
    """Yield the partitions of which no replica is known to be complete."""
    return (p for topic in image.topics_by_id.values() for p in topic.partitions if not p.isr and not p.elr)


def report_key(partition: PartitionState) -> str:
    return f"{partition.topic_id}/{partition.partition}/{partition.leader_epoch}"


def newest_replica(partition: PartitionState, reports: Mapping[int, ReplicaReport]) -> int | None:
    """Return the broker that has the newest log, or None until every replica has been reported."""
    key = report_key(partition)
    if not all(broker in reports and key in reports[broker].log_ends for broker in partition.replicas):
        return None
    return max(partition.replicas, key=lambda broker: reports[broker].log_ends[key])
