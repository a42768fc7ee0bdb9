"""Broker settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from flyq.model.limits import MAX_OPEN_SEGMENT_FILES, MIB
from flyq.model.messages.broker import CertificateInfo
from flyq.replica.core.state import Limits
from flyq.replica.maintenance.compactor import DEFAULTS, CompactionSettings
from flyq.replica.maintenance.indexer import INDEXER_DEFAULTS, IndexerSettings
from flyq.replica.maintenance.scrubber import SCRUB_DEFAULTS, ScrubSettings
from flyq.security.authn.principal_rules import PrincipalRule
from flyq.security.validation.isolation import NO_FILES, ValidationSettings


class BrokerSettings(msgspec.Struct, frozen=True):
    """What a broker's life depends on. `cluster_id` empty = that of the data folder, or a new one; `advertised` None =
    every client is told the address that it dialed. What it tells of itself: `certificates`, whether links to other
    brokers are `encrypted`, whether clients of other machines reach it (`reachable`), and in plain text (`exposed`),
    and whether brokers do so (`peers_exposed`). `first_user`: the file of a new cluster's, see `broker.first_user`;
    `principals` and `session_ms` are for logins."""

    data_dir: str
    broker_id: int = 1
    cluster_id: str = ""
    rack: str | None = None
    advertised: tuple[str, int] | None = None
    topic_defaults: Mapping[str, str] = {}
    open_segment_files: int = MAX_OPEN_SEGMENT_FILES
    flush_threads: int = 4
    housekeeping_seconds: float = 5.0
    reserve_bytes: int = 64 * MIB
    shutdown_seconds: float = 30.0
    compaction: CompactionSettings = DEFAULTS
    indexing: IndexerSettings = INDEXER_DEFAULTS
    scrubbing: ScrubSettings = SCRUB_DEFAULTS
    replication: Limits = Limits()
    certificates: Callable[[], Sequence[CertificateInfo]] = tuple
    encrypted: bool = False
    exposed: bool = False
    peers_exposed: bool = False
    reachable: bool = False
    first_user: str = ""
    principals: tuple[PrincipalRule, ...] = ()
    session_ms: int = 3_600_000
    validation: ValidationSettings = NO_FILES
    metrics_by_topic: bool = False
    """Metrics tell topics instead of single partitions."""
    key_file: str = ""
    """The TLS key that signs password reset requests; empty without TLS."""
