"""What FlyQ aims at, each as a ratio of medians of one run. A target whose rows the run lacks is left out; one that is
missed fails nothing, it is said."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.rows import OTHERS, Row
from bench.table import number

HEAD = ("target", "nodes", "durability", "FlyQ", "beside", "unit", "ratio", "range", "wanted", "")
NUMBERS = {1, 3, 4, 6, 7, 8}
RATES = ("records/s", "MB/s")
"""Of these more is better, of all other metrics less."""
IDLE_MIB = 60e6 / 2**20
FLAT = 1.1
"""A cost counts as independent of the log's size up to this ratio."""
_CONFLUENT, _RSTREAM = "kafka confluent-kafka.*", "rabbitmq-streams .*"
_DURABILITIES = ("os", "fsync")


class Target(NamedTuple):
    """`own` and `beside` are patterns for "system client"; of the rows that fit, the best counts. `beside` may be a
    figure instead. Durability `default`: whatever each system does by itself."""

    name: str
    workload: str
    metric: str
    own: str
    beside: str | float
    wanted: float
    durability: str
    nodes: int = 1


def _throughput() -> Iterator[Target]:
    for nodes in (1, 3):
        peers = [("Kafka", _CONFLUENT), ("RabbitMQ", _RSTREAM)][: 1 if nodes == 1 else 2]
        for size, metric, wanted in (("100B", "records/s", 3), ("1KiB", "MB/s", 2)):
            for peer, rows in peers:
                for kind, call, hows in (
                    ("produce", "send_many", _DURABILITIES),
                    ("produce", "send_nowait", _DURABILITIES),
                    ("consume", "getmany", ("-",)),
                ):
                    name, workload = f"{kind} {size}, {call} / {peer}", f"{kind}-{size}"
                    yield from (
                        Target(name, workload, metric, f"flyq {call}", rows, wanted, how, nodes) for how in hows
                    )


def _others() -> Iterator[Target]:
    plain, anybody = "flyq (?!.*TLS).*", f"({'|'.join(OTHERS)}) .*"
    for name, workload, metric, own, beside, wanted, nodes in (
        ("p99 of produce at 1,000/s / best peer", "paced-produce", "p99", plain, anybody, 1, 3),
        ("p99 end to end at 1,000/s / best peer", "paced-end-to-end", "p99", plain, anybody, 1, 3),
        ("broker alone, 16 KiB / limit", "broker-16KiB", "MB/s", plain, "limit .*", 0.5, 1),
        ("broker alone, 1 MiB / limit", "broker-1MiB", "MB/s", plain, "limit .*", 0.5, 1),
    ):
        yield from (Target(name, workload, metric, own, beside, wanted, how, nodes) for how in _DURABILITIES)
    for nodes in (1, 3):
        yield Target("start / Kafka", "start", "ms", plain, _CONFLUENT, 0.2, "default", nodes)
        yield Target("idle memory / Kafka", "memory-idle", "MiB", plain, _CONFLUENT, 0.2, "default", nodes)
        yield Target("idle memory / 60 MB", "memory-idle", "MiB", plain, IDLE_MIB, 1, "default", nodes)
        for what, many, few, wanted in (("partitions", 1000, 10, 0.7), ("connections", 200, 4, 0.8)):
            own, beside = f"flyq .* {many} {what}", f"flyq .* {few} {what}"
            for how in _DURABILITIES:
                yield Target(f"{many:,} {what} / {few}", what, "records/s", own, beside, wanted, how, nodes)
    for name, metric in (("broker CPU", "us"), ("fetch at the head", "p50")):
        yield Target(f"{name}, long log / new", "log-size", metric, "flyq .* before", "flyq new log", FLAT, "os")


TARGETS = sorted([*_throughput(), *_others()], key=lambda target: target.nodes)


def _best(target: Target, pattern: str, rows: Sequence[Row]) -> Row | None:
    fitting = [
        row
        for row in rows
        if (row.workload, row.metric, row.nodes) == (target.workload, target.metric, target.nodes)
        and target.durability in ("default", row.durability)
        and re.fullmatch(pattern, f"{row.system} {row.client}")
    ]
    return (max if target.metric in RATES else min)(fitting, key=lambda row: row.median, default=None)


def standing(rows: Sequence[Row]) -> list[tuple[str, ...]]:
    """Lines under `HEAD`. The range goes from FlyQ's lowest by the other's highest to the reverse."""
    lines = []
    for target in TARGETS:
        if (own := _best(target, target.own, rows)) is None:
            continue
        if not isinstance(target.beside, str):
            median = low = high = target.beside
        elif other := _best(target, target.beside, rows):
            median, low, high = other.median, other.min, other.max
        else:
            continue
        ratio, more = own.median / median, target.metric in RATES
        met = ratio >= target.wanted if more else ratio <= target.wanted
        lines.append(
            (
                target.name, str(target.nodes), target.durability, number(own.median), number(median), own.unit,
                f"{ratio:.2f}", f"{own.min / high:.2f} - {own.max / low:.2f}",
                f"{'>=' if more else '<='} {target.wanted:g}", "met" if met else "MISSED",
            )
        )  # fmt: skip
    return lines
