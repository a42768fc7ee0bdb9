"""The checks for transactions."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

from flyq.health import codes
from flyq.health.facts import Facts
from flyq.health.finding import Finding, Subject, passed
from flyq.model.inputs.typed_names import id_text
from flyq.model.limits import MAX_TRANSACTIONAL_IDS
from flyq.model.messages.transaction import TransactionInfo
from flyq.model.names import group_text
from flyq.model.reports.limits import abbreviate
from flyq.model.units import short_seconds

ID_WARNING_RATIO = 0.8
LONG_OPEN_SECONDS = 300
"""An open transaction blocks `read_committed` consumers, so this equals the threshold for a lagging consumer group."""
MARKER_LATE_SECONDS = 30
"""Markers normally take milliseconds. This leaves time to elect a partition leader and a controller."""


def is_open_too_long(info: TransactionInfo) -> bool:
    """Whether the open transaction has reached the threshold of the FlyqTransactionOpen alert."""
    return info.age_ms > LONG_OPEN_SECONDS * 1000


def has_late_markers(info: TransactionInfo) -> bool:
    """Whether a commit or abort has lacked markers for longer than the FlyqTransactionMarkers alert allows."""
    return info.unmarked_ms > MARKER_LATE_SECONDS * 1000


def unfinished(facts: Facts) -> Iterator[Finding]:
    """Report transactions that have been open for too long, and commits or aborts whose markers are late."""
    old = sorted(filter(is_open_too_long, facts.transactions), key=lambda info: -info.age_ms)
    late = sorted(filter(has_late_markers, facts.transactions), key=lambda info: -info.unmarked_ms)
    yield from map(_open_too_long, old)
    yield from map(_late_markers, late)
    if facts.cluster is None or not facts.cluster.transactional_ids or "transactions" in facts.failed_checks:
        return
    if not old and not late:
        opened = sum(info.state == "open" for info in facts.transactions)
        yield passed(codes.TRANSACTION_OPEN, "transactions", f"{opened} visible and open, none overdue")


def _subject(info: TransactionInfo) -> Subject:
    return Subject("transaction", group_text(info.transactional_id))


def _open_too_long(info: TransactionInfo) -> Finding:
    name = id_text(info.transactional_id)
    observation = f"open for {short_seconds(info.age_ms / 1000)} (timeout {short_seconds(info.timeout_ms / 1000)})"
    if info.partitions:
        observation += f"; consumers of {_partitions(info.partitions)} wait for it"
    if info.groups:
        observation += f"; it holds offsets of {abbreviate([id_text(group) for group in info.groups])}"
    advice = f"check its producer; if that is stuck or gone, run flyq admin transactions abort {_argument(name)}"
    return Finding(codes.TRANSACTION_OPEN, _subject(info), observation, advice)


def _late_markers(info: TransactionInfo) -> Finding:
    where = _partitions(info.unmarked) or "a partition that you may not describe"
    observation = f"decided {short_seconds(info.unmarked_ms / 1000)} ago, but {where} has no replicated marker"
    topic = f" {_argument(info.unmarked[0][0])}" if info.unmarked else ""
    advice = f"start the missing brokers or free their disks; flyq admin partitions list{topic} shows the cause"
    return Finding(codes.TRANSACTION_MARKERS, _subject(info), observation, advice)


def _partitions(partitions: Iterable[tuple[str, int]]) -> str:
    return abbreviate([f"{topic}-{number}" for topic, number in partitions])


def _argument(text: str) -> str:
    """Quote a positional argument, so that the command can be pasted into a shell."""
    return f"{'-- ' if text.startswith('-') else ''}{shlex.quote(text)}"


def id_limit(facts: Facts) -> Iterator[Finding]:
    """Warn before new transactional ids begin to evict idle ones."""
    count = 0 if facts.cluster is None else facts.cluster.transactional_ids
    if count >= ID_WARNING_RATIO * MAX_TRANSACTIONAL_IDS:
        observation = f"{count:,} of {MAX_TRANSACTIONAL_IDS:,} exist: at the limit, a new ID evicts the oldest idle one"
        advice = "reuse IDs across restarts; flyq admin transactions list --all shows them"
        yield Finding(codes.TRANSACTIONAL_IDS, "transactional IDs", observation, advice)
