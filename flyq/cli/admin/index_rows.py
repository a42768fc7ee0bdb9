"""JSON rows and tables for offset, time and secondary indexes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from flyq.cli.common.output import REPLICA_KEY, Column, emit_table, to_dict
from flyq.model.times import format_time_ms
from flyq.model.units import format_size

if TYPE_CHECKING:
    from flyq.client.admin.indexes import BrokerIndex

OFFSETS_AND_TIMES = "offset,time"
"""`kind` of the two indexes that every log has."""


def in_order(found: Iterable[BrokerIndex]) -> list[BrokerIndex]:
    """Sort by replica. The sort is stable, so a replica's offset and time index stays before its secondary ones."""
    return sorted(found, key=lambda each: (each.index.topic, each.index.partition, each.broker_id))


def index_row(found: BrokerIndex) -> dict[str, Any]:
    """An index of a replica; `health` is `ok`, `stale` or an error's message."""
    row = {"broker": found.broker_id} | to_dict(found.index)
    return row | {"health": row["message"] if row["error"] else "ok" if not row["gap_count"] else "stale"}


def secondary_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{**row, "state": _secondary_state(row)} for row in rows if row["kind"] != OFFSETS_AND_TIMES]


def _secondary_state(row: dict[str, Any]) -> str:
    """Summarize the state. `follows` is not a backlog: the active segment's newest records always await indexing."""
    if not row["rebuilding"]:
        return "ok" if row["health"] == "ok" else "follows"
    return f"building, {100 * (1 - row['stale_bytes'] / max(row['log_size'], 1)):.0f}% done"


def print_indexes(rows: Sequence[dict[str, Any]]) -> None:
    """A table of the offset and time indexes, and one of the secondary ones, if there are any."""
    own = [row for row in rows if row["kind"] == OFFSETS_AND_TIMES]
    secondary = secondary_rows(rows)
    if own or not secondary:
        emit_table(own, LIST_COLUMNS)
    if own and secondary:
        print()
    if secondary:
        emit_table(secondary, SECONDARY_COLUMNS)


def _seconds(ms: int) -> str:
    return f"{ms / 1000:.0f} s" if ms else "-"


def _time(ms: int) -> str:
    return "-" if ms < 0 else format_time_ms(ms)


LIST_COLUMNS = (
    *REPLICA_KEY,
    Column("INDEX", "kind"),
    Column("STRATEGY", "strategy"),
    Column("ENTRIES", "entries", number=True),
    Column("SIZE", "size", format_size, number=True),
    Column("PER MIB", "entries_per_mib", "{:.1f}".format, number=True),
    Column("PER 1000", "entries_per_1000_records", "{:.2f}".format, number=True),
    Column("STALE", "stale_bytes", format_size, number=True),
    Column("RECORDS", "stale_records", number=True),
    Column("SINCE", "stale_ms", _seconds, number=True),
    Column("TO BUILD", "rebuilding", number=True),
    Column("LAST BUILT", "built_ms", _time),
    Column("STATE", "health"),
)
SECONDARY_COLUMNS = (
    *REPLICA_KEY,
    Column("SECONDARY INDEX", "kind"),
    Column("VALUES", "entries", number=True),
    Column("SIZE", "size", format_size, number=True),
    Column("IN MEMORY", "memory", format_size, number=True),
    Column("PER MIB", "entries_per_mib", "{:.1f}".format, number=True),
    Column("PER 1000", "entries_per_1000_records", "{:.0f}".format, number=True),
    Column("UNREADABLE", "failures", number=True),
    Column("STALE", "stale_bytes", format_size, number=True),
    Column("RECORDS", "stale_records", number=True),
    Column("SINCE", "stale_ms", _seconds, number=True),
    Column("LAST BUILT", "built_ms", _time),
    Column("STATE", "state"),
)
GAP_COLUMNS = (
    *REPLICA_KEY,
    Column("INDEX", "kind"),
    Column("FROM", "from_offset", number=True),
    Column("TO", "to_offset", number=True),
    Column("SIZE", "size", format_size, number=True),
    Column("WHY", "reason"),
)
