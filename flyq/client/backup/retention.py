"""Decides which earlier backups are kept. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from flyq.client.backup.manifest import KeptBackup
from flyq.model.errors import UsageError

_DEFAULT_COUNT = 3
_DEFAULT_AGE_MS = 7 * 24 * 3600 * 1000


@dataclass(frozen=True)
class Retention:
    """Keep the newest `keep` backups, including the latest, and all that were the latest within `keep_for_ms`.

    Age counts from when a backup was replaced, so the first run after a long pause does not remove its predecessor.
    If neither limit is set, both have defaults, and a backup that may hold the only copy of lost records is kept too.
    """

    keep: int | None = None
    keep_for_ms: int | None = None

    def __post_init__(self) -> None:
        if self.keep is not None and self.keep < 1:
            raise UsageError(f"the number of backups to keep must be at least 1, not {self.keep}")
        if self.keep_for_ms is not None and self.keep_for_ms <= 0:
            raise UsageError("the time to keep backups must be positive")

    def kept(self, earlier: Sequence[KeptBackup], now_ms: int) -> list[KeptBackup]:
        """Return the backups to keep. `earlier` excludes the latest backup, and has the newest first."""
        is_default = self.keep is None and self.keep_for_ms is None
        count, age_ms = (_DEFAULT_COUNT, _DEFAULT_AGE_MS) if is_default else (self.keep or 1, self.keep_for_ms)
        return [
            backup
            for rank, backup in enumerate(earlier, 2)
            if rank <= count or (age_ms and now_ms - backup.replaced_ms < age_ms) or (is_default and backup.held)
        ]
