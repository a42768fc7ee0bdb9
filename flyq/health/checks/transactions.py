"""The checks of `flyq doctor` for transactions. They do no I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

from flyq.cli.common.output import short_seconds
from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import ERROR, OK, WARNING, Finding
from flyq.model.inputs.typed_names import id_text
from flyq.model.limits import MAX_TRANSACTIONAL_IDS
from flyq.model.messages.transaction import TransactionInfo
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.transaction_health import has_late_markers, is_open_too_long

MAX_LISTED = 5
"""For each problem, this many of the oldest transactions get a finding of their own. The rest share one finding."""
ID_WARNING_RATIO = 0.8


def unfinished(facts: Facts) -> Iterator[Finding]:
    """Report transactions that have been open for too long, and commits or aborts whose markers are late."""
    if facts.cluster is None or not facts.cluster.transactional_ids or "transactions" in facts.failed_checks:
        return
    old = sorted(filter(is_open_too_long, facts.transactions), key=lambda info: -info.age_ms)
    late = sorted(filter(has_late_markers, facts.transactions), key=lambda info: -info.unmarked_ms)
    for findings in ([*map(_open_too_long, old)], [*map(_late_markers, late)]):
        yield from findings[:MAX_LISTED]
        if rest := findings[MAX_LISTED:]:
            subject, advice = f"{len(rest)} more transactions", "run flyq admin transactions list"
            yield rest[0]._replace(what=subject, seen="the same problem", advice=advice)
    if not old and not late:
        opened = sum(info.state == "open" for info in facts.transactions)
        yield Finding(OK, codes.TRANSACTION_OPEN, "transactions", f"{opened} visible and open, none overdue")


def _open_too_long(info: TransactionInfo) -> Finding:
    name = id_text(info.transactional_id)
    observation = f"open for {short_seconds(info.age_ms / 1000)} (timeout {short_seconds(info.timeout_ms / 1000)})"
    if info.partitions:
        observation += f"; consumers of {_partitions(info.partitions)} wait for it"
    if info.groups:
        observation += f"; it holds offsets of {abbreviate([id_text(group) for group in info.groups])}"
    advice = f"check its producer; if that is stuck or gone, run flyq admin transactions abort {_argument(name)}"
    return Finding(WARNING, codes.TRANSACTION_OPEN, f"transaction {name}", observation, advice)


def _late_markers(info: TransactionInfo) -> Finding:
    where = _partitions(info.unmarked) or "a partition that you may not describe"
    observation = f"decided {short_seconds(info.unmarked_ms / 1000)} ago, but {where} has no replicated marker"
    topic = f" {_argument(info.unmarked[0][0])}" if info.unmarked else ""
    advice = f"start the missing brokers or free their disks; flyq admin partitions list{topic} shows the cause"
    subject = f"transaction {id_text(info.transactional_id)}"
    return Finding(ERROR, codes.TRANSACTION_MARKERS, subject, observation, advice)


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
        yield Finding(WARNING, codes.TRANSACTIONAL_IDS, "transactional IDs", observation, advice)
