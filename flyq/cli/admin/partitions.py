"""`flyq admin partitions`: the state of partitions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.admin.index_rows import SECONDARY_COLUMNS, in_order, index_row, secondary_rows
from flyq.cli.common.lazy import LazyGroup
from flyq.cli.common.options import (
    format_option,
    numbers_option,
    parse_numbers,
    regex_option,
    target_options,
    topics_argument,
)
from flyq.cli.common.output import JSON, Column, emit, emit_table, note, number_list, whole
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.common.topic_names import topics_asked
from flyq.cli.root import EXIT_CODES
from flyq.model.errors import UnknownPartition
from flyq.model.names import check_changeable
from flyq.model.units import format_size

if TYPE_CHECKING:
    from flyq.client.admin.admin import BrokerLog
    from flyq.client.admin.indexes import BrokerIndex
    from flyq.client.api import Client
    from flyq.protocol.messages.cluster import PartitionDescription

COMMANDS = {
    "list": ("flyq.cli.admin.partitions:list_", "Leaders, replicas, lag, and why a partition is unhealthy."),
    "describe": ("flyq.cli.admin.partitions:describe", "The same, with every replica's log."),
    "list-offsets": ("flyq.cli.admin.offsets:list_offsets", "First offset, high watermark, log end."),
    "delete-records": ("flyq.cli.admin.offsets:delete_records", "Delete the oldest records."),
    "elect-leaders": ("flyq.cli.admin.leaders:elect_leaders", "Let first replicas lead again."),
    "recover": ("flyq.cli.admin.leaders:recover", "Accept the loss of records to have a leader again."),
}


@click.group(cls=LazyGroup, commands_at=COMMANDS, epilog=EXIT_CODES)
def partitions() -> None:
    """Leaders, replicas, offsets, logs of partitions; elections; delete records."""


# -- list -------------------------------------------------------------------------------------------------


@click.command("list", epilog=EXIT_CODES)
@topics_argument
@click.option("--under-replicated", is_flag=True, help="Only those with a replica that is not in sync.")
@click.option("--under-min-isr", is_flag=True, help="Only those with too few replicas in sync for acks=all.")
@click.option("--unavailable", is_flag=True, help="Only those without a leader.")
@regex_option
@format_option
@target_options
def list_(
    target: Target,
    names: tuple[str, ...],
    under_replicated: bool,
    under_min_isr: bool,
    unavailable: bool,
    regex: bool,
    form: str,
) -> None:
    """Print partitions with their leaders and replicas, and why they are unhealthy."""
    wanted = {
        flag for flag, on in (
            ("under_replicated", under_replicated), ("under_min_isr", under_min_isr), ("unavailable", unavailable),
        ) if on
    }  # fmt: skip

    async def work() -> list[PartitionDescription]:
        async with target.connect() as client:
            return await partition_states(client, names, regex=regex)

    rows = [row for row in map(_row, run_async(work())) if not wanted or any(row[flag] for flag in wanted)]
    emit(form, {"partitions": rows}, rows, LIST_COLUMNS)


def _row(state: PartitionDescription) -> dict[str, Any]:
    return {
        "topic": state.topic,
        "partition": state.partition,
        "leader": state.leader,
        "leader_epoch": state.leader_epoch,
        "replicas": state.replicas,
        "isr": state.isr,
        "elr": state.elr,
        "lag_records": max((f.lag_records for f in state.followers if f.lag_records >= 0), default=None),
        "unavailable": state.leader is None,
        "under_replicated": len(state.isr) < len(state.replicas),
        "under_min_isr": len(state.isr) < state.min_insync,
        "problems": [{"kind": problem.kind, "reason": problem.reason} for problem in state.problems],
    }


def show_problems(problems: Sequence[dict[str, str]]) -> str:
    """In one cell."""
    return "; ".join(problem["reason"] for problem in problems) or "-"


LIST_COLUMNS = (
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("LEADER", "leader", number=True),
    Column("EPOCH", "leader_epoch", number=True),
    Column("REPLICAS", "replicas", number_list),
    Column("IN SYNC", "isr", number_list),
    Column("ELIGIBLE", "elr", number_list),
    Column("LAG", "lag_records", number=True),
    Column("UNHEALTHY", "problems", show_problems),
)


async def partition_states(
    client: Client,
    names: Sequence[str],
    numbers: Sequence[int] | None = None,
    *,
    regex: bool = False,
    changing: bool = False,
) -> list[PartitionDescription]:
    """Of topics by name or expression (none = all but FlyQ's own). Raises `UnknownTopic`, `UnknownPartition`, and
    `InternalTopic` for what is `changing` them."""
    wanted = await topics_asked(client, names, regex=regex, changing=changing) if names else None
    if changing:
        for name in wanted or ():
            check_changeable(name)
    states = await client.admin.describe_partitions(wanted)
    if (await client.admin.describe_cluster()).controller is None:
        note("flyq: warning: no broker leads the metadata now: leaders are those that were known last")
    found = [state for state in states if numbers is None or state.partition in numbers]
    if numbers is not None and not found:
        raise UnknownPartition(f"no topic asked for has a partition {number_list(numbers)}")
    return found


# -- describe ---------------------------------------------------------------------------------------------


@click.command(epilog=EXIT_CODES)
@topics_argument
@numbers_option
@click.option("--segments", is_flag=True, help="Print each segment.")
@regex_option
@format_option
@target_options
def describe(
    target: Target, names: tuple[str, ...], numbers: str | None, segments: bool, regex: bool, form: str
) -> None:
    """Print partitions with how far each replica is, why they are unhealthy, and log and indexes on each broker."""
    states, logs, found = run_async(_described(target, names, parse_numbers(numbers), segments=segments, regex=regex))
    rows: list[dict[str, Any]] = [{"broker": each.broker_id, **whole(each.log)} for each in logs]
    indexes = [index_row(index) for index in found]
    if form == JSON:
        document = {"states": [whole(state) for state in states], "partitions": rows}
        emit(form, document | {"indexes": [{**row, "gaps": None} for row in indexes]}, (), ())
    elif segments:
        emit_table([{**row, **segment} for row in rows for segment in row["segments"]], SEGMENT_COLUMNS)
    else:
        emit_table([row for state in states for row in _replica_rows(state)], REPLICA_COLUMNS)
        for state in states:
            for problem in state.problems:
                print(f"{state.topic}-{state.partition}: {problem.kind}: {problem.reason}")
        print()
        emit_table(rows, LOG_COLUMNS)
        if secondary := secondary_rows(indexes):
            print()
            emit_table(secondary, SECONDARY_COLUMNS)


async def _described(
    target: Target, names: Sequence[str], numbers: list[int] | None, *, segments: bool, regex: bool
) -> tuple[list[PartitionDescription], list[BrokerLog], list[BrokerIndex]]:
    async with target.connect() as client:
        states = await partition_states(client, names, numbers, regex=regex)
        topics = sorted({state.topic for state in states})
        logs = await client.admin.describe_logs(topics, segments=segments, raise_errors=False) if topics else []
        indexes = in_order(await client.admin.describe_indexes(states))
    replicas = {(state.topic, state.partition): state.replicas for state in states}
    logs.sort(key=lambda log: (log.log.topic, log.log.partition, log.broker_id))
    logs = [log for log in logs if log.broker_id in replicas.get((log.log.topic, log.log.partition), ())]
    return states, logs, indexes


def _replica_rows(state: PartitionDescription) -> Iterable[dict[str, Any]]:
    """One for each replica, in their order."""
    followers = {follower.broker_id: follower for follower in state.followers}
    for broker in state.replicas:
        follower = followers.get(broker)
        leads = broker == state.leader
        known = follower is not None and follower.lag_records >= 0
        yield {
            "topic": state.topic,
            "partition": state.partition,
            "epoch": state.leader_epoch,
            "broker": broker,
            "role": "leader" if leads else "fenced" if follower is not None and follower.fenced else "follower",
            "in_sync": "yes" if broker in state.isr else "eligible" if broker in state.elr else "no",
            "matched": state.log_end_offset if leads else follower.matched if follower is not None and known else None,
            "lag_records": 0 if leads else follower.lag_records if follower is not None and known else None,
            "caught_up_ms": None if leads or follower is None or not known else follower.caught_up_ms,
        }


REPLICA_COLUMNS = (
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("EPOCH", "epoch", number=True),
    Column("BROKER", "broker", number=True),
    Column("ROLE", "role"),
    Column("IN SYNC", "in_sync"),
    Column("HAS", "matched", lambda offset: "-" if offset < 0 else str(offset), number=True),
    Column("LAG", "lag_records", number=True),
    Column("CAUGHT UP", "caught_up_ms", lambda ms: f"{ms / 1000:.1f} s ago" if ms else "now", number=True),
)
LOG_COLUMNS = (
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("BROKER", "broker", number=True),
    Column("START", "log_start_offset", number=True),
    Column("HIGH WATERMARK", "high_watermark", number=True),
    Column("END", "log_end_offset", number=True),
    Column("SIZE", "size", format_size, number=True),
    Column("SEGMENTS", "segment_count", number=True),
    Column("INDEX", "index_strategy"),
    Column("PER MIB", "index_entries_per_mib", "{:.1f}".format, number=True),
    Column("STALE", "index_stale_bytes", format_size, number=True),
    Column("HEALTH", "health"),
)
SEGMENT_COLUMNS = (
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("FIRST", "base_offset", number=True),
    Column("NEXT", "next_offset", number=True),
    Column("SIZE", "size", format_size, number=True),
    Column("INDEX", "index_strategy"),
    Column("ENTRIES", "index_entries", number=True),
    Column("SEALED", "sealed"),
)
