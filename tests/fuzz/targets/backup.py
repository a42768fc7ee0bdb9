"""Backup manifests, and the restore plans that are made from them."""

from __future__ import annotations

import hashlib
from pathlib import Path

from flyq.backup.location import storage_url
from flyq.backup.manifest import decode_manifest
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.cli.common.options import option_duration_ms
from flyq.model.messages.backup import ClusterMetadata
from tests.fuzz.target import Target

_GOLDEN = (Path(__file__).parents[2] / "formats" / "backup_v1" / "manifest").read_bytes()


def _manifest(body: bytes) -> None:
    manifest = decode_manifest(f"flyq-backup 1 {hashlib.sha256(body).hexdigest()}\n".encode() + body, "manifest")
    RestorePlan(manifest, ClusterMetadata("new", 1), RestoreOptions(), "anonymous", 0)


def _age(data: bytes) -> None:
    option_duration_ms("--keep-for", data.decode(errors="replace"), could_mean_months=True)


TARGETS = (
    Target("backup-manifest", _manifest, [_GOLDEN.partition(b"\n")[2]]),
    Target("backup-age", _age, [b"30d", b"1h30m"]),
    Target("backup-location", lambda data: storage_url(data.decode(errors="replace")), [b"s3://bucket/a/b", b"/dir"]),
)
