"""The description of a backup in the public API."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class BackupInfo:
    """One backup.

    Attributes:
        backup_id: Selects this backup for verifying or restoring.
        cluster_id: The cluster that was backed up.
        created_ms: When the backup began, in milliseconds since the Unix epoch.
        size_bytes: The size of its data files, including those that it shares with other backups.
        topics: The names of its topics.
        held: Whether it may hold the only copy of a deleted topic or a truncated partition. Only a run that is given
            a limit or `erase_deleted` removes such a backup.
        warnings: What `create_backup` reported. Empty in the results of other methods.
        removed: The IDs of the backups that `create_backup` removed. Empty in the results of other methods.
        unconfirmed: Whether its cluster has yet to pass `take_over`. A restore uses such a backup only by its ID.
    """

    backup_id: str
    cluster_id: str
    created_ms: int
    size_bytes: int
    topics: tuple[str, ...]
    held: bool = False
    warnings: tuple[str, ...] = field(default=(), compare=False)
    removed: tuple[str, ...] = field(default=(), compare=False)
    unconfirmed: bool = False
