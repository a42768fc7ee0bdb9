"""Messages with a broker's recent metrics and events."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Id, Message

# -- describe_history (40) --------------------------------------------------------------------------------


class DescribeHistoryRequest(Message):
    """Of the broker that is asked. `since_ms`: nothing that is older. `groups`: also how far groups are behind in the
    partitions that it leads, which costs it some reads."""

    since_ms: Id = 0
    samples: bool = True
    events: bool = True
    groups: bool = False


class SampleInfo(Message):
    """What happened in the `took_ms` before `at_ms`. Times in microseconds: 99 of 100 were at most so long; -1 = there
    were none. `leader_changes` counts partitions of the whole cluster."""

    at_ms: int
    took_ms: int
    received_bytes: int = 0
    received_records: int = 0
    sent_bytes: int = 0
    requests: int = 0
    errors: int = 0
    produce_p99_us: int = -1
    fsync_p99_us: int = -1
    loop_lag_p99_us: int = -1
    leader_changes: int = 0


class EventInfo(Message):
    """Something that happened. `kind`: `admin` (somebody changed something), `leaders`, `replicas` (in sync or not),
    `topics`, `deletions` (of records), `brokers`, `slow` (a request). `who`: principal and address, where somebody
    asked for it. `index`: the metadata command that brought it, the same on every broker; 0 = only this broker
    knows."""

    at_ms: int
    kind: str
    text: str
    who: str = ""
    topic: str = ""
    index: int = 0


class GroupTrend(Message):
    """A group in the partitions that this broker leads and whose end it knows: how many, records behind now, the age of
    the oldest of them in ms (-1 = not known), and records behind before, the newest last."""

    group: bytes
    partitions: int = 0
    lag: int = 0
    lag_ms: int = -1
    trend: list[int] = field(default_factory=list)


class DescribeHistoryResponse(Message):
    """Samples and events with the oldest first. `sample_ms` and `trend_ms` lie between two samples, and two numbers of
    a trend."""

    broker_id: int
    sample_ms: int = 0
    trend_ms: int = 0
    samples: list[SampleInfo] = field(default_factory=list)
    events: list[EventInfo] = field(default_factory=list)
    groups: list[GroupTrend] = field(default_factory=list)
