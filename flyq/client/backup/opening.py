"""Tells the brokers what a backup knows about the leader epochs of its source (M20). No I/O."""

from __future__ import annotations

from flyq.client.backup.manifest import Manifest
from flyq.model.messages.backup import Opening


def opening_of(manifest: Manifest, *, raise_feature_level: bool) -> Opening:
    """Backups before 0.9 lack the metadata's epoch, and have only those of their records."""
    of_records = max((file.last_epoch for file in manifest.files()), default=0)
    return Opening(max(manifest.metadata.leader_epoch, of_records), manifest.created_ms, raise_feature_level)
