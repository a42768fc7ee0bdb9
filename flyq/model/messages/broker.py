"""Messages that describe a broker's process, disk, clock and certificates."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Message

# -- describe_broker (34) ---------------------------------------------------------------------------------


class DescribeBrokerRequest(Message):
    """Of the broker that is asked. `metrics`: also its metrics, as Prometheus' text in the payload."""

    metrics: bool = False


class LatencyInfo(Message):
    """Times since the broker started, in microseconds. Quantiles are the bounds of a histogram: at most so long."""

    count: int = 0
    mean_us: int = 0
    p50_us: int = 0
    p99_us: int = 0


class CertificateInfo(Message):
    """A certificate that the broker uses. `use`: `peer`, `authority` (both as they were at its start) or `client`: what
    clients are shown now. `problem` says why the files now on disk cannot be used."""

    use: str
    subject: str
    expires_ms: int
    problem: str = ""


class ReasonInfo(Message):
    """Why the broker needs attention: a code of the runbook, and a sentence."""

    code: str
    text: str


class ExpiredInfo(Message):
    """A topic's records, since the broker started, whose whole batch was older than `retention.ms` on arrival."""

    topic: str
    records: int
    last_ms: int


class DescribeBrokerResponse(Message):
    """-1 and empty text = not known. `wall_ms` is the clock when it answers; `level` what it could speak,
    `feature_level` what the cluster does; `encrypted` says whether its links to other brokers are, `exposed` whether
    clients of other machines reach it in plain text."""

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
