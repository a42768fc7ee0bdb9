"""`flyq admin compaction`: show the compaction backlog and run compaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.exit_codes import EXIT_CODES, OK, PARTLY_FAILED
from flyq.cli.common.options import (
    change_options,
    confirm,
    format_option,
    numbers_option,
    parse_numbers,
    regex_option,
    topics_argument,
    with_client,
)
from flyq.cli.common.output import JSON, REPLICA_KEY, Column, emit, emit_json, note, short_seconds, to_dict
from flyq.cli.common.results import Results, error_document, error_of
from flyq.cli.common.topic_names import select_topics
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, UnknownBroker, UnknownPartition, UnknownTopic
from flyq.model.names import check_changeable
from flyq.model.units import format_size

if TYPE_CHECKING:
    from flyq.client.admin.compaction import BrokerCompaction, CompactionOutcome
    from flyq.client.api import Client
    from flyq.model.messages.compaction import CompactionPass

broker_option = click.option("--broker", "brokers", metavar="ID,...", help="Only replicas on these brokers.")


@click.group(epilog=EXIT_CODES)
def compaction() -> None:
    """Inspect and run log compaction."""


# -- describe ---------------------------------------------------------------------------------------------


@compaction.command(epilog=EXIT_CODES)
@topics_argument
@numbers_option
@broker_option
@regex_option
@format_option
@with_client
async def describe(
    client: Client, names: tuple[str, ...], numbers: list[int] | None, brokers: str | None, regex: bool, form: str
) -> int:
    """Show each replica's compaction state.

    Shows dirty and cleanable bytes, what blocks the rest, the last pass, and the space reclaimed since the broker
    started. Without TOPIC, covers all compacted topics.
    """
    wanted = await select_topics(client, names, regex=regex) if names else None
    found, silent = await _copies(client, wanted)
    copies = _chosen(found, numbers, parse_numbers(brokers, "--broker"))
    rows, now_ms = [_row(one) for one in copies], SystemClock().wall_ms()
    errors = [{"broker": broker, "error": error_document(error)} for broker, error in silent.items()]
    emit(form, {"partitions": rows, "errors": errors}, [_cells(row, now_ms) for row in rows], COLUMNS)
    for broker, error in silent.items():
        note(f"flyq: error: broker {broker}: {error.message}")
    return PARTLY_FAILED if silent else OK


async def _copies(client: Client, names: list[str] | None) -> tuple[list[BrokerCompaction], dict[int, FlyqError]]:
    """Return the replicas' compaction state and each failed broker's error.

    Raises if all brokers fail or a topic does not exist.
    """
    answers = await client.admin.compaction_by_broker(names, compacted_only=names is None)
    silent = {broker: answer for broker, answer in answers.items() if isinstance(answer, FlyqError)}
    for error in silent.values():
        if isinstance(error, UnknownTopic) or len(silent) == len(answers):
            raise error
    copies = [one for answer in answers.values() if not isinstance(answer, FlyqError) for one in answer]
    return sorted(copies, key=lambda one: (one.info.topic, one.info.partition, one.broker_id)), silent


def _chosen(
    copies: list[BrokerCompaction], numbers: list[int] | None, brokers: list[int] | None
) -> list[BrokerCompaction]:
    """Filter replicas by partition and broker. Raises `UnknownPartition` or `UnknownBroker` if that excludes all."""
    some = [one for one in copies if numbers is None or one.info.partition in numbers]
    if copies and not some:
        raise UnknownPartition(f"no selected topic has a partition {', '.join(map(str, numbers or ()))}")
    found = [one for one in some if brokers is None or one.broker_id in brokers]
    if some and not found:
        known = ", ".join(map(str, sorted({one.broker_id for one in some})))
        raise UnknownBroker(f"no replica responded on the selected brokers; replicas are on {known}")
    return found


def _row(one: BrokerCompaction) -> dict[str, Any]:
    info = one.info
    fields = to_dict(info)
    failed = error_of(info)
    for name in ("error", "message", "details", "topic", "partition"):
        del fields[name]
    for name in ("running", "last"):
        fields[name] = _pass(getattr(info, name))
    return {
        "topic": info.topic,
        "partition": info.partition,
        "broker": one.broker_id,
        **fields,
        "bytes_per_second": one.bytes_per_second,
        "error": error_document(failed),
    }


def _pass(done: CompactionPass | None) -> dict[str, Any] | None:
    """Describe a pass, adding reclaimed bytes, removed records and throughput (bytes read and written per second)."""
    if done is None:
        return None
    moved = done.read_bytes + done.written_bytes
    return {
        **to_dict(done),
        "reclaimed_bytes": done.size_before - done.size_after,
        "removed_records": done.records_before - done.records_after,
        "throughput": round(moved * 1000 / done.took_ms) if done.took_ms else None,
    }


def _cells(row: dict[str, Any], now_ms: int) -> dict[str, Any]:
    held = [f"{format_size(part['size'])} {part['reason']}" for part in row["held"]]
    last = row["last"]
    shown = "-"
    if last is not None:
        ago, took = max(0, now_ms - last["ended_ms"]) / 1000, last["took_ms"] / 1000
        shown = (
            f"{short_seconds(ago)} ago, took {short_seconds(took)}: "
            f"{format_size(last['size_before'])} -> {format_size(last['size_after'])}, "
            f"{last['removed_records']:,} records removed"
            + (f", {format_size(last['throughput'])}/s" if last["throughput"] else "")
        )
    why = row["reason"] if row["error"] is None else row["error"]["message"]
    if row["failure"] and row["state"] != "failed":
        why += f"; the last attempt failed: {row['failure']}"
    return {
        **row,
        "ratio": f"{row['dirty_ratio']:.2f}/{row['min_dirty_ratio']:.2f}",
        "held": "; ".join(held) or "-",
        "last": shown,
        "state": row["state"] or "unavailable",
        "why": why,
    }


COLUMNS = (
    *REPLICA_KEY,
    Column("STATE", "state"),
    Column("RATIO", "ratio", number=True),
    Column("CLEAN", "clean_bytes", format_size, number=True),
    Column("DIRTY", "dirty_bytes", format_size, number=True),
    Column("CLEANABLE", "cleanable_bytes", format_size, number=True),
    Column("HELD BACK", "held"),
    Column("RECLAIMED", "reclaimed_bytes", format_size, number=True),
    Column("LAST PASS", "last"),
    Column("WHY", "why"),
)


# -- run --------------------------------------------------------------------------------------------------


@compaction.command(epilog=EXIT_CODES)
@topics_argument
@numbers_option
@broker_option
@click.option("--wait", is_flag=True, help="Wait for compaction to finish and show the results.")
@regex_option
@change_options
@with_client
async def run(
    client: Client,
    names: tuple[str, ...],
    numbers: list[int] | None,
    brokers: str | None,
    wait: bool,
    regex: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Compact topics now.

    Ignores min.cleanable.dirty.ratio, but respects min.compaction.lag.ms and each broker's I/O limit. Without
    TOPIC, covers all compacted topics.
    """
    wanted = await select_topics(client, names, regex=regex, changing=True) if names else None
    for name in wanted or ():
        check_changeable(name)
    if wanted is None and not dry_run:
        confirm("Compact all compacted topics now?", yes=yes)
    copies, silent = await _copies(client, wanted)
    chosen = _chosen(copies, numbers, parse_numbers(brokers, "--broker"))
    outcomes = await client.admin.run_compaction(
        wanted,
        partitions={one.info.partition for one in chosen},
        brokers={one.broker_id for one in chosen},
        wait=wait,
        validate_only=dry_run,
    )
    results = Results()
    for outcome in outcomes:
        _add(results, outcome, dry_run=dry_run)
    for broker, error in silent.items():
        results.add(f"broker {broker}", "failed", error, **dict.fromkeys(_FACTS))
    if form == JSON:
        emit_json({"results": results.rows})
    else:
        for row in results.rows:
            if row["error"] is None:
                print(f"{row['name']}: {row['result']}{_told(row)}")
    return results.finish_quietly()


def _add(results: Results, outcome: CompactionOutcome, *, dry_run: bool) -> None:
    done = _pass(outcome.done)
    if not outcome.attempt:
        word = "nothing to do"
    elif dry_run:
        word = "would be compacted"
    else:
        word = "queued" if done is None else "compacted"
    results.add(
        f"{outcome.topic}-{outcome.partition} on broker {outcome.broker_id}",
        word,
        outcome.error,
        reason=outcome.reason,
        cleanable_bytes=outcome.cleanable_bytes,
        pass_bytes=outcome.pass_bytes,
        **{name: None if done is None else done[name] for name in _DONE},
    )


_DONE = ("took_ms", "size_before", "size_after", "reclaimed_bytes", "removed_records", "throughput")
_FACTS = ("reason", "cleanable_bytes", "pass_bytes", *_DONE)


def _told(row: dict[str, Any]) -> str:
    if row["took_ms"] is not None:
        return (
            f" in {short_seconds(row['took_ms'] / 1000)} ({format_size(row['size_before'])} became "
            f"{format_size(row['size_after'])}, {row['removed_records']:,} records removed)"
        )
    if row["result"] == "nothing to do":
        return f" ({row['reason']})"
    return f" ({format_size(row['cleanable_bytes'])} to clean, {format_size(row['pass_bytes'])} to read)"
