"""Decides which earlier backups are kept. No I/O."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from flyq.backup.manifest import KeptBackup, Manifest, StoredRetention
from flyq.model.errors import UsageError

_DEFAULT_COUNT = 3
_DEFAULT_AGE_MS = 7 * 24 * 3600 * 1000
_UNITS = {"d": 86_400_000, "h": 3_600_000, "s": 1000, "ms": 1}


@dataclass(frozen=True)
class Retention:
    """Keep the newest `keep` backups, including the latest, and all that were the latest within `keep_for_ms`.

    Age counts from when a backup was replaced, so the first run after a long pause does not remove its predecessor.
    If neither limit is set, both have defaults, and a backup that may hold the only copy of lost records is kept too.
    `keep_sole_copies` keeps such a backup whatever the limits.
    """

    keep: int | None = None
    keep_for_ms: int | None = None
    keep_sole_copies: bool = False

    def __post_init__(self) -> None:
        if self.keep is not None and self.keep < 1:
            raise UsageError(f"the number of backups to keep must be at least 1, not {self.keep}")
        if self.keep_for_ms is not None and self.keep_for_ms <= 0:
            raise UsageError("the time to keep backups must be positive")

    @property
    def is_default(self) -> bool:
        return self.keep is None and self.keep_for_ms is None

    def kept(self, earlier: Sequence[KeptBackup], now_ms: int) -> list[KeptBackup]:
        """Return the backups to keep. `earlier` excludes the latest backup, and has the newest first."""
        count, age_ms = (_DEFAULT_COUNT, _DEFAULT_AGE_MS) if self.is_default else (self.keep or 1, self.keep_for_ms)
        keep_sole_copies = self.keep_sole_copies or self.is_default
        return [
            backup
            for rank, backup in enumerate(earlier, 2)
            if rank <= count
            or (age_ms and now_ms - backup.replaced_ms < age_ms)
            or (keep_sole_copies and backup.is_sole_copy)
        ]


KEEP_ALL = Retention(sys.maxsize)


def choose_retention(requested: Retention, latest: Manifest | None) -> tuple[Retention, StoredRetention | None]:
    """Return the retention for a run that follows the backup `latest`, and the one to store, if it is known."""
    if latest is not None and requested == Retention(1):  # typically a one-time cleanup
        return requested, latest.retention or StoredRetention()
    if latest is None or not requested.is_default:
        return requested, StoredRetention(requested.keep, requested.keep_for_ms)
    if latest.retention is not None:
        return Retention(latest.retention.keep, latest.retention.keep_for_ms, keep_sole_copies=True), latest.retention
    # An earlier release wrote `latest`. If that run kept more than the default, it had options that are not known.
    history = latest.history or []
    return KEEP_ALL, StoredRetention() if requested.kept(history, latest.created_ms) == history else None


def as_options(retention: StoredRetention) -> str:
    """Return the command-line options that select a retention."""
    if retention == StoredRetention():
        retention = StoredRetention(_DEFAULT_COUNT, _DEFAULT_AGE_MS)
    options = [f"--keep {retention.keep}"] if retention.keep else []
    if age := retention.keep_for_ms:
        options.append(next(f"--keep-for {age // ms}{unit}" for unit, ms in _UNITS.items() if age % ms == 0))
    return " ".join(options)
