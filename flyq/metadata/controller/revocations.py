"""Maintain `SecurityView.revocations`, the record of deleted users.

Each function returns the changed fields of the view. The record is bounded: the oldest deletions of names that are not
in use are replaced by the single time `forgotten_ms`, which applies to every user that is created afterwards.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from typing import Any

from flyq.model.limits import MAX_USERS
from flyq.model.security import SecurityView

MAX_REVOCATIONS = 2 * MAX_USERS
"""Existing users keep their entries, so at least as many deleted users do."""


def with_revocations(view: SecurityView, times: Mapping[str, int], forgotten_ms: int = 0) -> dict[str, Any]:
    """Add the deletion `times` of these names. No time is lowered."""
    later = {}
    for name, time_ms in times.items():
        known_ms = view.revocations.get(name, 0) if name in view.users else view.revocation_of_new_user(name)
        later[name] = max(time_ms, known_ms)
    return _bounded(view, later, max(view.forgotten_ms, forgotten_ms))


def with_new_user(view: SecurityView, name: str, latest_ms: int | None = None) -> dict[str, Any]:
    """Keep the revocation of a user that is being created, lowered to `latest_ms` if that is given."""
    revoked_ms = view.revocation_of_new_user(name)
    if not revoked_ms:
        return {}
    return _bounded(view, {name: revoked_ms if latest_ms is None else min(revoked_ms, latest_ms)}, view.forgotten_ms)


def _bounded(view: SecurityView, changed: Mapping[str, int], forgotten_ms: int) -> dict[str, Any]:
    revocations = {**view.revocations, **changed}
    if (excess := len(revocations) - MAX_REVOCATIONS) > 0:
        unused = (
            (time_ms, name) for name, time_ms in revocations.items() if name not in view.users and name not in changed
        )
        for time_ms, name in heapq.nsmallest(excess, unused):
            forgotten_ms = max(forgotten_ms, time_ms)
            del revocations[name]
    return {"revocations": revocations, "forgotten_ms": forgotten_ms}
