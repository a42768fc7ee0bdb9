"""The results document and its rows, validated against a fixed vocabulary when written and when read."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

ON_KEPT_BROKERS = (
    "produce-100B", "produce-1KiB", "produce-16KiB", "consume-100B", "consume-1KiB", "consume-16KiB",
    "paced-produce", "paced-end-to-end", "cpu-produce", "cpu-consume", "connections",
)  # fmt: skip
"""Workloads through which the brokers of other systems run on."""
_OF_ANY_SIZE = (
    *ON_KEPT_BROKERS, "start", "memory-idle", "memory-loaded", "outage", "latency-produce", "latency-end-to-end",
    "cpu-produce-16KiB",
)  # fmt: skip
WORKLOADS = (*_OF_ANY_SIZE, "log-size", "recovery", "threads-100B", "broker-16KiB", "broker-1MiB")
"""Of one broker."""
CLUSTER_WORKLOADS = (*_OF_ANY_SIZE, "memory-partitions", "topics-create", "topics-start", "cpu-idle")
"""Of several (`--nodes`)."""
OWN = ("flyq", "limit")
OTHERS = ("kafka", "nats", "rabbitmq-streams", "redis")
"""What a user could take instead of FlyQ."""
SYSTEMS = (*OWN, *OTHERS)
ACKS = ("0", "1", "all", "-")
"""`-`: nothing is produced, or nobody answers."""
DURABILITIES = ("memory", "os", "interval", "fsync", "-")
"""What has happened when a record is acknowledged: `memory` = the broker has it, `os` = the kernel has it, `fsync` =
the disk has it, `interval` = the disk gets it in the background. `-`: nothing is written."""
METRICS = ("records/s", "MB/s", "p50", "p99", "p99.9", "ms", "MiB", "%", "us")
UNITS = {
    "records/s": "records/s", "MB/s": "MB/s", "p50": "ms", "p99": "ms", "p99.9": "ms", "ms": "ms", "MiB": "MiB",
    "%": "% of a core",
}  # fmt: skip
"""Units that follow from the metric; a row of `us` says what it counts by."""
US_UNITS = ("us/request", "us/MB")


class BadResults(ValueError):
    """A document or a row that breaks the schema; the message says where."""


class Key(NamedTuple):
    """What was measured. `client` is the API used, or the way of a limit."""

    workload: str
    system: str
    client: str
    nodes: int = 1
    acks: str = "-"
    durability: str = "-"


class Figure(NamedTuple):
    """One measured value. `unit` may be left out where it follows from the metric."""

    metric: str
    value: float
    unit: str = ""


class Row(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A figure over all repetitions."""

    workload: str
    system: str
    client: str
    nodes: int
    acks: str
    durability: str
    metric: str
    unit: str
    median: float
    min: float
    max: float
    runs: int

    @property
    def key(self) -> Key:
        """The case that it is of."""
        return Key(self.workload, self.system, self.client, self.nodes, self.acks, self.durability)


class Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of the `--output` file."""

    machine: dict[str, Any]
    versions: dict[str, str]
    command: str
    rows: list[Row]


def make_rows(key: Key, repetitions: Sequence[Sequence[Figure]]) -> list[Row]:
    """Rows of a case, one per metric, from the figures of its repetitions. Raises `BadResults`."""
    values: dict[tuple[str, str], list[float]] = {}
    for figures in repetitions:
        for metric, value, unit in figures:
            values.setdefault((metric, unit or UNITS.get(metric, "")), []).append(value)
    rows = []
    for (metric, unit), found in values.items():
        middle, low, high = rounded(statistics.median(found)), rounded(min(found)), rounded(max(found))
        row = Row(*key, metric, unit, middle, low, high, len(found))
        check_row(row)
        rows.append(row)
    return rows


def rounded(value: float) -> float:
    """Four significant digits: more would be noise."""
    if value <= 0 or not math.isfinite(value):
        return value
    return round(value, 3 - math.floor(math.log10(value)))


def check_row(row: Row) -> None:
    """Raise `BadResults` for a word outside the vocabulary or a figure that cannot be."""
    for name, allowed in (
        ("workload", (*WORKLOADS, *CLUSTER_WORKLOADS)), ("system", SYSTEMS), ("acks", ACKS),
        ("durability", DURABILITIES), ("metric", METRICS),
    ):  # fmt: skip
        value = getattr(row, name)
        if value not in allowed:
            raise BadResults(f"{name} is one of {', '.join(allowed)}, not {value!r}")
    if row.metric == "us":
        if row.unit not in US_UNITS:
            raise BadResults(f"the unit of us is one of {', '.join(US_UNITS)}, not {row.unit!r}")
    elif row.unit != UNITS[row.metric]:
        raise BadResults(f"the unit of {row.metric} is {UNITS[row.metric]}, not {row.unit!r}")
    if not row.client or row.nodes < 1 or row.runs < 1:
        raise BadResults(f"a row names its client, at least one node and at least one run: {row}")
    if not 0 < row.min <= row.median <= row.max < math.inf:
        raise BadResults(f"0 < min <= median <= max must hold: {row}")


def check_document(document: Document) -> None:
    """Raise `BadResults` for a document without rows, with a bad row, or with two rows for one thing."""
    if not document.rows:
        raise BadResults("there are no rows")
    seen = set()
    for row in document.rows:
        check_row(row)
        what = (*row.key, row.metric, row.unit)
        if what in seen:
            raise BadResults(f"two rows say {what}")
        seen.add(what)


def parse_document(data: bytes) -> Document:
    """The document of a file's bytes. Raises `BadResults`."""
    try:
        document = msgspec.json.decode(data, type=Document)
    except msgspec.DecodeError as error:  # includes ValidationError
        raise BadResults(str(error)) from None
    check_document(document)
    return document


def write_document(path: Path, document: Document) -> None:
    """Check and write, as readable JSON."""
    check_document(document)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(document), indent=1) + b"\n")


def find(document: Document, **wanted: Any) -> Mapping[tuple[Any, ...], Row]:
    """Rows with these fields, by all that identifies them."""
    return {
        (*row.key, row.metric): row
        for row in document.rows
        if all(getattr(row, name) == value for name, value in wanted.items())
    }
