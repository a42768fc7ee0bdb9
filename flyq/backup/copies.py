"""Distinguishes a cluster from the clusters that started from copies of its disks. No I/O.

A block-level copy on other hosts looks exactly like its original after a reboot. Such a cluster continues the backups,
but those before its restart are *protected* until an operator passes `--take-over`. If the original makes another
backup, the backups since that restart become a guest's. docs/reference/backup.md lists the cases.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import NamedTuple

from flyq.backup.manifest import Manifest
from flyq.model.messages.backup import Lineage


class Relation(IntEnum):
    """What a cluster is to the one that wrote a backup. If its brokers differ, the first of these applies."""

    SAME = auto()
    RESTARTED = auto()
    """The same cluster, or a block-level copy of it."""
    DIVERGED = auto()
    """Either is a copy of the other."""
    ORIGINAL = auto()
    COPY = auto()
    UNKNOWN = auto()
    """No directory is known in both, as after an upgrade or the replacement of all brokers."""


class Match(NamedTuple):
    """`backup` is the last one in the cluster's past. With `is_disputed`, another cluster has an equal claim to it."""

    backup: Manifest
    relation: Relation
    is_disputed: bool = False


def find_match(lineages: Sequence[Lineage], index: int, backups: Sequence[Manifest]) -> Match | None:
    """Return the backup that a cluster at Raft index `index` continues, or None if it is a copy without one.

    `backups` are those of the cluster and its copies, newest first. There must be at least one.
    """
    if not lineages or not backups[0].lineages:
        return _unknown(backups)
    found = [_compare(lineages, index, backup) for backup in backups]
    relations = [relation for relation, _ in found]
    rank = found.index(min(found))
    if relations[rank] > Relation.RESTARTED:
        unknown = [backup for backup, relation in zip(backups, relations, strict=True) if relation is Relation.UNKNOWN]
        if not unknown or Relation.COPY in relations:
            return None
        rank = backups.index(_unknown(unknown).backup)
    backup, relation = backups[rank], relations[rank]
    is_disputed = relation is not Relation.SAME and not backup.guest and Relation.DIVERGED in relations[:rank]
    return Match(backup, relation, is_disputed)


def _unknown(backups: Sequence[Manifest]) -> Match:
    return Match(min(backups, key=lambda backup: bool(backup.guest)), Relation.UNKNOWN)


def _compare(lineages: Sequence[Lineage], index: int, backup: Manifest) -> tuple[Relation, int]:
    """Return the relation, and for `RESTARTED` the number of starts since the backup."""
    before = {lineage.directory_id: lineage for lineage in backup.lineages}
    found = [(Relation.UNKNOWN, 0)]
    for now in lineages:
        if (then := before.get(now.directory_id)) is None:
            continue
        if now.place == then.place:
            found.append((Relation.SAME, 0))
        elif now.copies != then.copies:
            found.append((Relation.COPY if now.copies > then.copies else Relation.ORIGINAL, 0))
        elif index >= backup.index and then.starts[0] in now.starts:
            found.append((Relation.RESTARTED, now.starts.index(then.starts[0])))
        else:
            found.append((Relation.DIVERGED, 0))
    return min(found)
