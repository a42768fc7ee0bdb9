"""Admin operations on backups. Each imports its implementation, which most programs never need."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from datetime import timedelta

from flyq.backup.info import BackupInfo
from flyq.client.admin.base import BaseAdmin
from flyq.client.admin.topics import config_strings
from flyq.client.arguments import checked_methods, to_ms, topic_names
from flyq.client.options import TopicConfigs


@checked_methods
class BackupAdmin(BaseAdmin):
    async def create_backup(
        self,
        location: str | os.PathLike[str],
        *,
        keep: int | None = None,
        keep_for_ms: int | timedelta | None = None,
        full: bool = False,
        take_over: bool = False,
        erase_deleted: bool = False,
    ) -> BackupInfo:
        """Add a backup of the cluster, and remove the backups that have expired. Requires a superuser.

        A backup is kept if either limit keeps it. The location stores the limits, which are 3 backups and 7 days at
        first. If neither is given, the stored ones apply, and the last backup of a deleted topic or a truncated
        partition is kept as well.

        Args:
            location: A directory, or an `s3://`, `gs://` or `az://` URL, which requires the `cloud` extra.
            keep: Keep this many backups, including the new one.
            keep_for_ms: Keep each backup for this long after the next one replaced it.
            full: Copy all records again, instead of sharing them with the previous backup.
            take_over: Confirm that this cluster is the location's owner. Until then, the owner's backups do not
                expire, and remain the default for a restore.
            erase_deleted: Copy all records again and remove every earlier backup, so that the location holds no
                record that the cluster has deleted.

        Returns:
            The new backup, with any warnings and the IDs of the removed backups.

        Raises:
            UsageError: The location or a limit is invalid.
            ForeignFolder: The location holds other files, or the backups of another cluster.
            DataFolderLocked: Another command is using the directory, or a concurrent backup finished first.
            StorageFailed: The location cannot be read or written.
        """
        from flyq.backup import operations

        return await operations.create(
            self._cluster,
            os.fspath(location),
            keep,
            to_ms(keep_for_ms),
            full=full,
            take_over=take_over,
            erase_deleted=erase_deleted,
        )

    async def list_backups(self, location: str | os.PathLike[str]) -> list[BackupInfo]:
        """Return the backups at a location, newest first.

        Args:
            location: A directory or a URL, as for `create_backup`.

        Raises:
            CorruptState: The location holds no backup, or a manifest is damaged.
        """
        from flyq.backup import operations

        return await operations.list_backups(os.fspath(location))

    async def verify_backup(self, location: str | os.PathLike[str], *, backup_id: str | None = None) -> BackupInfo:
        """Read and check every file of a backup.

        Args:
            location: A directory or a URL, as for `create_backup`.
            backup_id: The backup to check. The default is the latest.

        Returns:
            The backup, which is intact.

        Raises:
            CorruptState: A file is damaged or missing.
            UsageError: There is no backup with this ID.
        """
        from flyq.backup import operations

        return await operations.verify(os.fspath(location), backup_id)

    async def restore_backup(
        self,
        location: str | os.PathLike[str],
        topics: Iterable[str] | None = None,
        *,
        backup_id: str | None = None,
        replication_factor: int | None = None,
        configs: TopicConfigs | None = None,
        access: bool | None = None,
        rename: Mapping[str, str] | None = None,
        replace: bool = False,
        standby: bool = False,
        include_revoked: bool = False,
        allow_open_access: bool = False,
        allow_expired: bool = False,
        offset_gap: int = 0,
        store_topics: Mapping[str, str] | None = None,
        history: str | None = None,
        skip_objects: Iterable[str] = (),
        skip_precheck: bool = False,
    ) -> list[str]:
        """Verify a backup and restore it. Requires a superuser. If it is interrupted, call it again.

        The logger `flyq.backup` names the backup, and each credential and grant that it brings back, at level INFO.
        At level WARNING, it names the running clients that need a restart.

        Args:
            location: A directory or a URL, as for `create_backup`. It can also be a remote store, which is only read.
            topics: The topics to restore, with their group offsets. The default is everything.
            backup_id: The backup to restore. The default is the latest that is not `unconfirmed`.
            replication_factor: The number of replicas of every restored partition.
            configs: Settings to override on every restored topic.
            access: Whether to restore users, tokens, ACLs and quotas. The default is true unless `topics` is given.
            rename: New names for some of the topics, by their names in the backup.
            replace: Replace topics that exist. Their records are first copied to `NAME.replaced-ID`.
            standby: Copy only the new records, and leave the topics closed. A later call without it opens them.
            include_revoked: Also restore the users, tokens and ACLs that this cluster has deleted since the backup.
            allow_open_access: Restore although the original cluster enforced ACLs and this one does not.
            allow_expired: Restore although the topics' retention will delete old records. To keep those, set
                `retention.ms` in `configs` instead.
            offset_gap: Leave this many offsets unused in each partition, so that new records do not take those of lost
                ones, and no running consumer skips them. It has no effect with `standby`.
            store_topics: `NAME:PARTITIONS` for each directory of a remote store that lacks a description, or `NAME`
                to choose among topics of the same name.
            history: `older` or `newer`, if a recovery has left two histories of a partition in a remote store.
            skip_objects: The names of objects in a remote store to leave out, such as damaged ones.
            skip_precheck: Do not download a remote store to verify it first. Its objects are still verified as they
                are restored, and a damaged one then leaves the topics closed. It cannot be combined with `replace`.

        Returns:
            Warnings, such as settings that differ from the original cluster's.

        Raises:
            CorruptState: The backup is damaged. Nothing was restored, except the other topics of a standby, or
                the closed topics that `skip_precheck` leaves.
            StorageFull: The disks have no room to `replace` a topic. Nothing was changed.
            UsageError: `standby` is combined with `replace` or `rename`, the cluster would be its own standby, or
                `offset_gap` is not from 0 to 2**31 - 1. Or a remote store needs `store_topics`, `history` or
                `skip_objects`. Or the restore needs `allow_open_access` or `allow_expired`.
            UnsupportedVersion: The backup is too old for `standby`.
            UnknownTopic: The backup lacks one of `topics`, or a topic in `rename` is not being restored.
            TopicExists: A topic exists in the cluster, and `replace` is not set. Without `topics`, a topic that has
                never had a record is replaced anyway.
            GroupHasMembers: A group whose offsets would be restored has members, unless they wait at a standby.
        """
        from flyq.backup import operations
        from flyq.backup.from_store.manifest import StoreOptions
        from flyq.backup.restoring.plan import RestoreOptions

        options = RestoreOptions(
            topics=None if topics is None else list(topic_names([topics])),
            replication_factor=replication_factor,
            configs=config_strings(configs or {}),
            access=topics is None if access is None else access,
            rename=dict(rename or {}),
            replace=replace,
            standby=standby,
            include_revoked=include_revoked,
            allow_open_access=allow_open_access,
            allow_expired=allow_expired,
            offset_gap=offset_gap,
        )
        skipped = [skip_objects] if isinstance(skip_objects, str) else list(skip_objects)
        store = StoreOptions(dict(store_topics or {}), history, skipped, skip_precheck=skip_precheck)
        return await operations.restore(self._cluster, os.fspath(location), backup_id, options, store)
