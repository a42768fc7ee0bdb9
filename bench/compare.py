"""Compare FlyQ with other systems: one line per result, with FlyQ's result for the same work and the ratio.

The same work means the same workload, node count, connection count, metric, durability and kind of call: `send_many`
is compared with calls that take a list of records, and `send_nowait` with per-record calls.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from bench.rows import OWN, Row
from bench.systems import OTHERS
from bench.table import number, system_name

HEAD = (
    "workload", "metric", "durability", "system", "setting", "client",
    "median", "min - max", "FlyQ", "min - max", "ratio",
)  # fmt: skip
NUMBERS = {6, 7, 8, 9, 10}
STRENGTH = ("-", "memory", "os", "interval", "fsync")
"""Durabilities, each promising more than the one before."""
MANY = re.compile(r"\d+ connections")
TAKES_LISTS = ("produce_batch", "send_batch")
"""Calls of other clients."""


def counterpart(row: Row, rows: Sequence[Row]) -> Row | None:
    """FlyQ's figure for the same work. Where FlyQ does not offer as little durability, it is measured with more."""
    call = ""
    if row.workload.startswith("produce-"):
        call = "send_many" if row.client.endswith(TAKES_LISTS) else "send_nowait"
    elif row.workload.startswith("consume-"):
        call = "getmany"
    elif row.workload == "cpu-consume":
        call = "broker"  # not the client's
    same = [
        own
        for own in rows
        if own.system == "flyq"
        and (own.workload, own.nodes, own.metric) == (row.workload, row.nodes, row.metric)
        and own.client.startswith(call)
        and many(own) == many(row)
        and STRENGTH.index(own.durability) >= STRENGTH.index(row.durability)
    ]
    return min(same, key=lambda own: STRENGTH.index(own.durability), default=None)


def many(row: Row) -> str:
    """Of what there are many: `200 connections`; else empty."""
    found = MANY.search(row.client)
    return found[0] if found else ""


def comparison(rows: Sequence[Row]) -> list[tuple[str, ...]]:
    """Lines under `HEAD`. MB/s are left out: their ratios are those of records/s."""
    lines = []
    for row in rows:
        own = counterpart(row, rows)
        if row.system in OWN or row.metric == "MB/s" or own is None:
            continue
        durability = row.durability if own.durability == row.durability else f"{row.durability} (FlyQ {own.durability})"
        setting = OTHERS[row.system].settings.get(row.durability, "default")
        lines.append(
            (
                row.workload, row.metric, durability, system_name(row), setting, row.client, number(row.median),
                spread(row), number(own.median), spread(own), f"{own.median / row.median:.2f}",
            )
        )  # fmt: skip
    return lines


def spread(row: Row) -> str:
    """The lowest and the highest."""
    return f"{number(row.min)} - {number(row.max)}"
