"""Diagnose a partition from metadata and its followers' progress. No I/O.

In decreasing severity: `offline` (the leader cannot serve it), `leaderless`, `under-min-isr` (acks=all fails),
`data-loss` (until an operator acknowledges it), `under-replicated`, `follower-lag` (an in-sync replica is falling
behind), `importing` and `standby` (not faults), `reassignment-stuck`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.health.codes import (
    DATA_LOSS,
    FOLLOWER_LAG,
    IMPORTING,
    LEADERLESS,
    OFFLINE,
    REASSIGNMENT_STUCK,
    STANDBY,
    UNDER_MIN_ISR,
    UNDER_REPLICATED,
)
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.image.leaderless import describe_broker, unfenced, why_leaderless
from flyq.model import standby
from flyq.model.settings import topic_config
from flyq.model.slow_broker import LAG_SECONDS


class FollowerProgress(NamedTuple):
    """A leader's view of one follower.

    Attributes:
        matched: The follower has the leader's records below this offset; -1 if not yet known.
        lag_records: The number of records that the follower lacks.
        caught_up_seconds: The time since the follower was last caught up.
    """

    matched: int
    lag_records: int
    caught_up_seconds: float


Lags = Mapping[int, tuple[int, int, float]]
"""`FollowerProgress` by broker id. Empty unless this broker leads the partition."""


class Problem(NamedTuple):
    """A problem's kind and a human-readable explanation."""

    kind: str
    reason: str


def partition_problems(
    image: MetadataImage,
    state: PartitionState,
    min_insync: int,
    lags: Lags | None = None,
    *,
    offline: str = "",
    lag_seconds: float = LAG_SECONDS,
) -> list[Problem]:
    """Return a partition's problems, most severe first.

    `min_insync` is the partition's effective `min.insync.replicas` (M0), and `lags` its followers' progress. If this
    broker leads the partition but cannot serve it, `offline` says why.
    """
    progress_by_broker = {broker: FollowerProgress(*progress) for broker, progress in (lags or {}).items()}
    topic = image.topic_by_id(state.topic_id)
    configs = {} if topic is None else topic.configs
    closed = []
    if standby.is_standby(configs):
        closed.append(Problem(STANDBY, f"it is {standby.STANDBY_TEXT}"))
    elif topic_config.is_importing(configs):
        closed.append(Problem(IMPORTING, f"it is {topic_config.IMPORT_TEXT}"))
    elif topic_config.RESTORE_INCOMPLETE in configs:
        offline = offline or "its restore is incomplete; if `flyq admin backup restore` has stopped, run it again"
    problems = [Problem(OFFLINE, f"its leader, broker {state.leader}, cannot serve it: {offline}")] if offline else []
    loss = [_data_loss(state)] if state.data_loss_possible else []
    if state.leader is None:
        return [*problems, Problem(LEADERLESS, why_leaderless(image, state)), *loss, *closed]
    # `original` lists the partition's replicas, except those that a reassignment is adding.
    missing = [replica for replica in state.original if replica not in state.isr]
    reasons = "; ".join(_why_not_in_sync(image, replica, progress_by_broker.get(replica)) for replica in missing)
    if len(state.isr) < min_insync:
        needed = f"{len(state.isr)} of the {min_insync} replicas that acks=all needs are in sync"
        problems += [Problem(UNDER_MIN_ISR, f"{needed}: {reasons}"), *loss]
    elif state.under_replicated:
        problems += [*loss, Problem(UNDER_REPLICATED, reasons)]
    else:
        problems += loss
    for replica in state.isr:
        progress = progress_by_broker.get(replica)
        if progress is not None and progress.lag_records > 0 and progress.caught_up_seconds > lag_seconds:
            behind = f"{_records(progress.lag_records)} behind, for {progress.caught_up_seconds:.1f} s"
            problems.append(Problem(FOLLOWER_LAG, f"broker {replica} is in the ISR but {behind}"))
    return problems + closed


def reassignment_problems(
    image: MetadataImage, state: PartitionState, new_replica_problems: Mapping[int, str]
) -> list[Problem]:
    """Return why a reassignment cannot complete.

    `new_replica_problems` says, by broker id, why a new replica is not catching up. It comes from the partition leader.
    """
    awaited = set(state.adding) - set(state.isr) or set(state.target) - set(state.isr)
    reasons = []
    for broker in sorted(awaited):
        if not unfenced(image, (broker,)):
            reasons.append(describe_broker(image, broker))
        elif new_replica_problems.get(broker):
            reasons.append(f"broker {broker} is not catching up: {new_replica_problems[broker]}")
    return [Problem(REASSIGNMENT_STUCK, f"its reassignment is stuck: {'; '.join(reasons)}")] if reasons else []


def _data_loss(state: PartitionState) -> Problem:
    when = f"at leader epoch {state.recovery_epoch}"
    return Problem(DATA_LOSS, f"acknowledged records may be lost: a replica that may be incomplete was elected {when}")


def _why_not_in_sync(image: MetadataImage, replica: int, progress: FollowerProgress | None) -> str:
    if replica not in unfenced(image, (replica,)):
        return f"{describe_broker(image, replica)} and not in sync"
    if replica in image.demoted:
        behind = f", {_records(progress.lag_records)} behind" if progress and progress.lag_records > 0 else ""
        return f"broker {replica} is demoted{behind}"
    if progress is None or progress.matched < 0:
        return f"broker {replica} is not in sync"
    if progress.lag_records <= 0:
        return f"broker {replica} has caught up and is rejoining the ISR"
    return f"broker {replica} is not in sync, {_records(progress.lag_records)} behind"


def _records(count: int) -> str:
    return f"{count:,} record" + ("" if count == 1 else "s")
