"""Stable reason codes used by health checks, `flyq doctor` and `docs/runbook.md`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

BROKER_FAILED = "broker-failed"
BROKER_STOPPING = "broker-stopping"
BROKER_STARTING = "broker-starting"
BROKER_UNREACHABLE = "broker-unreachable"
BROKER_FENCED = "broker-fenced"
BROKER_APART = "broker-apart"
NO_CONTROLLER = "no-controller"
QUORUM = "quorum"
VOTER_MISSING = "voter-missing"
RAFT_BEHIND = "raft-behind"
WRITER_STALLED = "writer-stalled"

OFFLINE = "offline"
LEADERLESS = "leaderless"
UNDER_MIN_ISR = "under-min-isr"
UNDER_REPLICATED = "under-replicated"
FOLLOWER_LAG = "follower-lag"
REASSIGNMENT_STUCK = "reassignment-stuck"
DAMAGED_DATA = "damaged-data"
DATA_LOSS = "data-loss"
PRODUCER_LIMIT = "producer-limit"
QUARANTINED = "quarantined"
REMOVAL_FAILED = "removal-failed"

BOOTSTRAP_UNREACHABLE = "bootstrap-unreachable"
NOT_FLYQ = "not-flyq"
ADVERTISED_UNREACHABLE = "advertised-unreachable"
CLUSTER_ID = "cluster-id"
VERSIONS = "versions"
FEATURE_LEVEL = "feature-level"
ACCELERATOR = "accelerator"
CERTIFICATE = "certificate"
PLAIN_TEXT = "plain-text"
CLOCK = "clock"
DISK_FULL = "disk-full"
DISK_STALLED = "disk-stalled"
FILESYSTEM = "filesystem"
SLOW_FSYNC = "slow-fsync"
OPEN_FILES = "open-files"
LOOP_LAG = "event-loop-lag"
COORDINATOR = "coordinator"
CONSUMER_LAG = "consumer-lag"
COMPACTION = "compaction"
INDEX_STALE = "index-stale"
RISKY_CONFIG = "risky-config"
NOT_TOLD = "not-told"

CODES = frozenset(value for name, value in list(globals().items()) if name.isupper() and isinstance(value, str))
"""All of them."""


def runbook(code: str) -> str:
    return f"docs/runbook.md#{code}"


class DiskState(Protocol):
    """A broker's disk, as the broker or the metadata describes it."""

    @property
    def disk_full(self) -> bool: ...

    @property
    def disk_stalled(self) -> bool: ...


def disk_reasons(state: DiskState, reported: Collection[str] = ()) -> list[tuple[str, str]]:
    """Return the code and text of each reason why a broker cannot write, except for codes already `reported`."""
    found = [(DISK_FULL, "the disk is full, so the broker refuses records")] if state.disk_full else []
    if state.disk_stalled:
        found.append((DISK_STALLED, "the disk is hung or very slow"))
    return [(code, text) for code, text in found if code not in reported]
