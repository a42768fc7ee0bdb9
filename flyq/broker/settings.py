"""Broker settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from flyq.model.limits import (
    CONNECTION_BYTE_BUDGET,
    HELLO_TIMEOUT_MS,
    MAX_OPEN_SEGMENT_FILES,
    MAX_TRANSACTION_TIMEOUT_MS,
    MIB,
    OFFSETS_RETENTION_MS,
)
from flyq.model.messages.broker import CertificateInfo
from flyq.model.messages.core import NewTopic
from flyq.net.admission import ConnectionLimit
from flyq.replica.core.state import Limits
from flyq.replica.maintenance.compactor import COMPACTION_DEFAULTS, CompactionSettings
from flyq.replica.maintenance.indexer import INDEXER_DEFAULTS, IndexerSettings
from flyq.replica.maintenance.scrubber import SCRUB_DEFAULTS, ScrubSettings
from flyq.security.authn.oauth import Provider
from flyq.security.authn.principal_rules import PrincipalRule
from flyq.security.validation.isolation import DEFAULT_VALIDATION_SETTINGS, ValidationSettings


class BrokerSettings(msgspec.Struct, frozen=True):
    """The settings of one broker.

    Attributes:
        cluster_id: If this is an empty string, the id stored in the data directory is used, or a new one is generated.
        advertised: The host and port given to clients. If None, each client is given the address that it connected to.
        explicit_topic_defaults: The topic settings that are configured, even if with their built-in values.
        housekeeping_seconds: The interval of periodic log maintenance, such as retention.
        reserve_bytes: The disk space that is set aside, so that the broker can still work when its disk is full.
        shutdown_seconds: How long a shutdown waits for requests in flight.
        scrubbing: Settings for the background verification of stored records.
        certificates: Returns the broker's certificates, for monitoring.
        address_warnings: Why advertised addresses may not lead to this broker. It grows while the ports are opened.
        peers_encrypted: Connections to other brokers use TLS.
        exposed: Remote clients can connect in plain text.
        peers_exposed: Remote brokers can connect in plain text.
        reachable: Clients on other machines can connect.
        insecure: The operator has declared the network trusted, with `listen.insecure`.
        first_user: The path of the file with a new cluster's first user; see `flyq.broker.cluster.first_user`.
        principals: Rules that map client certificates to principals.
        oauth: The identity providers whose tokens log in.
        session_ms: The lifetime of a login session.
        volume_id: A name of the data directory's volume that no copy of it has, or an empty string.
        initial_topics: Topics to create, if they are missing, before the broker is ready.
    """

    data_dir: str
    broker_id: int = 1
    cluster_id: str = ""
    rack: str | None = None
    advertised: tuple[str, int] | None = None
    topic_defaults: Mapping[str, str] = {}
    explicit_topic_defaults: frozenset[str] = frozenset()
    open_segment_files: int = MAX_OPEN_SEGMENT_FILES
    flush_threads: int = 4
    journal_bytes: int = 32 * MIB
    housekeeping_seconds: float = 5.0
    reserve_bytes: int = 64 * MIB
    shutdown_seconds: float = 30.0
    compaction: CompactionSettings = COMPACTION_DEFAULTS
    indexing: IndexerSettings = INDEXER_DEFAULTS
    scrubbing: ScrubSettings = SCRUB_DEFAULTS
    replication: Limits = Limits()
    certificates: Callable[[], Sequence[CertificateInfo]] = tuple
    peers_encrypted: bool = False
    exposed: bool = False
    peers_exposed: bool = False
    reachable: bool = False
    insecure: bool = False
    first_user: str = ""
    principals: tuple[PrincipalRule, ...] = ()
    session_ms: int = 3_600_000
    validation: ValidationSettings = DEFAULT_VALIDATION_SETTINGS
    follower_reads: bool = False
    auto_demote: bool = True
    metrics_by_topic: bool = False
    """Report metrics per topic instead of per partition."""
    key_file: str = ""
    """The path of the TLS key that signs password reset requests; empty without TLS."""
    max_transaction_timeout_ms: int = MAX_TRANSACTION_TIMEOUT_MS
    volume_id: str = ""
    initial_topics: Sequence[NewTopic] = ()
    oauth: tuple[Provider, ...] = ()
    offsets_retention_ms: int = OFFSETS_RETENTION_MS
    explicit_offsets_retention: bool = False
    """Whether `offsets_retention_ms` is configured, even if with its built-in value."""
    address_warnings: Sequence[str] = ()
    remote_url: str = ""
    """The store of tiered topics, or an empty string."""
    connection_byte_budget: int = CONNECTION_BYTE_BUDGET
    hello_timeout_ms: int = HELLO_TIMEOUT_MS
    connection_limit: ConnectionLimit | None = None
    """The limit that the client ports share, for monitoring."""
    compared_settings: Mapping[str, str] = {}
    """The configuration that should be equal on all brokers, as text and without `topic_defaults`, for monitoring."""
