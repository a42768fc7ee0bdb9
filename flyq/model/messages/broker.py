"""Messages that describe a broker's process, disk, clock and certificates."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Message

# -- describe_broker (34) ---------------------------------------------------------------------------------


class DescribeBrokerRequest(Message):
    """Describes the receiving broker.

    With `metrics`, the response's payload has its metrics in Prometheus format. With `settings`, the response has the
    settings that should be equal on all brokers. `setting_values` adds their values, if the client has
    `describe_configs` on the cluster.
    """

    metrics: bool = False
    settings: bool = False
    setting_values: bool = False


class SettingInfo(Message):
    """A setting in effect.

    Attributes:
        digest: A hash of the value, so that brokers can be compared without it.
        value: None unless it was requested and permitted.
        inherited: The setting is not configured, but remembered or another broker's.
    """

    digest: str
    value: str | None = None
    inherited: bool = False


class LatencyInfo(Message):
    """Latencies in microseconds. Quantiles are the upper bounds of histogram buckets."""

    count: int = 0
    mean_us: int = 0
    p50_us: int = 0
    p99_us: int = 0


class CertificateInfo(Message):
    """A certificate that the broker uses.

    `use` is `peer` (presented to other brokers), `authority` (a CA) or `client` (presented to clients).
    If the certificate files that are now on disk cannot be used, `problem` says why. An additional listener with
    its own TLS files has the use `client-NAME`. `names` are the certificate's hosts, and `trusted` the subjects of
    the CAs whose certificates the broker accepts on that port.
    """

    use: str
    subject: str
    expires_ms: int
    problem: str = ""
    issuer: str = ""
    names: list[str] = field(default_factory=list)
    trusted: list[str] = field(default_factory=list)


class OAuthInfo(Message):
    """An identity provider that the broker trusts.

    `digests` has a hash of each setting that decides which tokens log in, so that brokers can be compared.
    """

    issuer: str
    digests: dict[str, str] = field(default_factory=dict)


class ReasonInfo(Message):
    """A reason why the broker needs attention: its code in the runbook, and a description."""

    code: str
    text: str


class NoticeInfo(ReasonInfo):
    """A problem that leaves the broker healthy. If it is `advisory`, only `flyq doctor --strict` fails on it."""

    advisory: bool = False


class ExpiredInfo(Message):
    """Counts a topic's records that arrived in a batch already older than `retention.ms`, since the broker started.

    `last_ms` is when the latest such batch arrived.
    """

    topic: str
    records: int
    last_ms: int


class DescribeBrokerResponse(Message):
    """A broker's description. -1 and empty strings mean unknown.

    Attributes:
        wall_ms: The broker's clock when it responded.
        level: The highest feature level that the broker supports.
        feature_level: The cluster's active feature level.
        encrypted: Whether its connections to other brokers are encrypted.
        exposed: Whether clients on other machines can connect without encryption.
        fsync: How long flushes have taken since the broker started.
        loop_lag: How late the event loop has run scheduled callbacks since then.
        recent_fsync: Like `fsync`, for the last 30 seconds.
        recent_loop_lag: The same for `loop_lag`.
        reasons: Why the broker needs attention; empty if it is healthy.
        accelerator: Whether the optional compiled extension is in use.
        expired: Per topic, the records that were already older than `retention.ms` when they arrived.
        compiled_core: Whether the broker runs the compiled core instead of its source.
        oauth: The broker's `[oauth]` sections.
        address_warnings: Why an advertised address may not lead to the addresses that the broker has bound.
        notices: The problems that leave the broker healthy, because a client's input can cause them.
        disk_full: Whether the broker refuses records for lack of space.
        disk_reserve: The size of the reserve file, whose space deletions can use on a full disk.
        settings: On request, the settings that should be equal on all brokers, by `section.key`. It omits the `log`
            settings that the cluster's defaults override.
    """

    broker_id: int
    cluster_id: str
    version: str
    python: str = ""
    event_loop: str = ""
    incarnation: int = 0
    started_ms: int = -1
    wall_ms: int = -1
    level: int = 1
    feature_level: int = 1
    filesystem: str = ""
    disk_free: int = -1
    disk_total: int = -1
    open_files: int = -1
    open_files_limit: int = -1
    resident_bytes: int = -1
    connections: int = -1
    encrypted: bool = False
    exposed: bool = False
    fsync: LatencyInfo = field(default_factory=LatencyInfo)
    loop_lag: LatencyInfo = field(default_factory=LatencyInfo)
    certificates: list[CertificateInfo] = field(default_factory=list)
    reasons: list[ReasonInfo] = field(default_factory=list)
    accelerator: bool = False
    expired: list[ExpiredInfo] = field(default_factory=list)
    compiled_core: bool = False
    oauth: list[OAuthInfo] = field(default_factory=list)
    address_warnings: list[str] = field(default_factory=list)
    notices: list[NoticeInfo] = field(default_factory=list)
    disk_full: bool = False
    disk_reserve: int = -1
    recent_fsync: LatencyInfo | None = None
    recent_loop_lag: LatencyInfo | None = None
    settings: dict[str, SettingInfo] = field(default_factory=dict)
