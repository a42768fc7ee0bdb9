"""The rows to measure and the targets that compare them."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from bench.headline.records import SHAPES
from flyq import Client

KAFKA_CLIENTS = ("confluent", "linger-confluent", "aiokafka")


class Setup(NamedTuple):
    """The cluster, topic and records of a row. Not every suite supports the last two fields."""

    nodes: int = 1
    durability: str = "os"
    partitions: int = 12
    shape: str = "standard"
    disk: str = ""
    """One of those in `bench.disks`, or empty for the benchmark's own directory."""
    pinned: bool = False
    """Whether the brokers get one core, and the clients another."""

    def __str__(self) -> str:
        name = f"{self.nodes}n-{self.durability}-{self.partitions}p-{self.shape}".removesuffix("-standard")
        if self.disk:
            name += f"-{self.disk}"
        if self.pinned:
            name += "-pinned"
        return name


class Row(NamedTuple):
    """One measurement.

    The action `cross` consumes what the other kind of client (FlyQ's or Kafka's) produced. The system `pure` is FlyQ
    without the accelerator, `plain` is the source tree while the others run the compiled wheel, and `release` is
    FlyQ 0.1.0.
    """

    setup: Setup
    action: str
    system: str
    client: str = ""

    def __str__(self) -> str:
        return "/".join(map(str, self)).rstrip("/")

    @property
    def source(self) -> Row:
        """The row that writes this row's topic."""
        if self.action not in ("consume", "cross"):
            return self
        if self.action == "cross":
            return self._replace(action="produce", client="send" if self.client in KAFKA_CLIENTS else "confluent")
        return self._replace(action="produce", client=self.client if self.client in KAFKA_CLIENTS else "send")


class Target(NamedTuple):
    """A bound on the ratio of a row's metric to a constant, or to another row.

    If `bound` is None, the ratio is only reported.
    """

    section: str
    label: str
    row: Row
    reference: Row | float
    bound: float | None
    metric: str = "rate"

    @property
    def rows(self) -> tuple[Row, ...]:
        return (self.row, self.reference) if isinstance(self.reference, Row) else (self.row,)


NATIVE = "FlyQ's client against Kafka with confluent-kafka"
PURE = "Without the accelerator, against Kafka with aiokafka"
PARTITIONS = "Many partitions, against FlyQ with 12"
LISTENER = "confluent-kafka on FlyQ, against confluent-kafka on Kafka"
PURE_LISTENER = "confluent-kafka on FlyQ without the accelerator, against confluent-kafka on Kafka"
FORMATS = "Reading the other record format, against the client's own"
LATENCY = "Latency at 1,000 records/s"
RESOURCES = "Broker overhead, memory and startup"
SECTIONS = (NATIVE, PURE, PARTITIONS, LISTENER, PURE_LISTENER, FORMATS, LATENCY, RESOURCES)

# For each call of FlyQ's client: its action, its label, and its target ratio to confluent-kafka on Kafka.
_CALLS = {
    "send": ("produce", "`await send`", 3.0),
    "send_many": ("produce", "`send_many`, 50 in flight", 3.0),
    "serial-send_many": ("produce", "`send_many`, one in flight", 3.0),
    "sync-send": ("produce", "sync `send`", 2.5),
    "async-for": ("consume", "`async for`", 2.2),
    "sync-for": ("consume", "sync `for`", 2.2),
    "run": ("consume", "`run`, key order", 0.5),
}
_BASIC_CALLS = ("send", "async-for")
_ZSTD = Setup(shape="zstd")


def _throughput(setup: Setup, full: bool) -> Iterator[Target]:
    is_standard = setup == Setup(setup.nodes, setup.durability)
    for client in _CALLS if is_standard or full else _BASIC_CALLS:
        action, label, bound = _CALLS[client]
        if not full and action == "consume" and setup.durability == "fsync":
            continue
        if not full and client == "serial-send_many" and setup != Setup():
            continue
        row, kafka = Row(setup, action, "flyq", client), Row(setup, action, "kafka", "confluent")
        if full or setup.partitions < 1000:  # Kafka needs up to a minute for such a topic
            yield Target(NATIVE, label, row, kafka, bound if is_standard else None)
        if client not in _BASIC_CALLS:
            continue
        if client == "send" and setup == Setup(3):  # with the default linger, tiny batches overload three JVMs
            tuned = kafka._replace(client="linger-confluent")
            yield Target(NATIVE, f"{label}, against `linger.ms=100`", row, tuned, None)
        if is_standard or (full and (setup, action) != (_ZSTD, "produce")):
            yield Target(LISTENER, action, kafka._replace(system="flyq"), kafka, 1 if is_standard else None)
        if setup == Setup() or (is_standard and full):
            yield Target(PURE, label, row._replace(system="pure"), kafka._replace(client="aiokafka"), 1)
        if min_ratio := {120: 0.8, 1000: 0.5}.get(setup.partitions):
            yield Target(PARTITIONS, label, row, row._replace(setup=setup._replace(partitions=12)), min_ratio)


def _validation() -> Iterator[Target]:
    """Both brokers check every produced record, and must decompress a zstd batch for that."""
    plain, zstd = (Row(setup, "produce", "kafka", "confluent") for setup in (Setup(), _ZSTD))
    yield Target(LISTENER, "produce", zstd._replace(system="flyq"), zstd, 1)
    for kafka in (plain, zstd):
        yield Target(PURE_LISTENER, "produce", kafka._replace(system="pure"), kafka, None)


def _formats() -> Iterator[Target]:
    for client, label in (("async-for", "`async for`"), ("confluent", "confluent-kafka")):
        cross, same = Row(Setup(), "cross", "flyq", client), Row(Setup(), "consume", "flyq", client)
        yield Target(FORMATS, label, cross, same, 0.5)
        yield Target(FORMATS, f"{label}: another client's p99", cross, same, 2, "p99")


def _latency(setup: Setup, full: bool) -> Iterator[Target]:
    for action, label in (("paced-produce", "acknowledgement"), ("paced-end-to-end", "end to end")):
        if not full and setup.nodes > 1 and action == "paced-end-to-end":
            continue
        row = Row(setup, action, "flyq")
        kafka = row._replace(system="kafka")
        yield Target(LATENCY, f"{label}, p50 / Kafka", row, kafka, 1.25 if setup.nodes == 1 else 1.5, "p50")
        yield Target(LATENCY, f"{label}, p99 / FlyQ 0.1.0", row, row._replace(system="release"), 1, "p99")


def _resources() -> Iterator[Target]:
    broker_only = Row(Setup(partitions=1), "broker-16KiB", "flyq")
    baseline = broker_only._replace(system="baseline")
    yield Target(RESOURCES, "broker alone, 16 KiB / baseline", broker_only, baseline, 0.5)
    producer, consumer = inspect.signature(Client.producer).parameters, inspect.signature(Client.consumer).parameters
    buffers = {
        "produce": producer["buffer_memory"].default,
        "consume": consumer["prefetch_bytes"].default + consumer["fetch_max_bytes"].default,
    }
    for client in ("send", "sync-send", "async-for", "sync-for"):
        action, label, _ = _CALLS[client]
        row = Row(Setup(), action, "flyq", client)
        yield Target(RESOURCES, f"{label}, memory growth / buffer settings", row, buffers[action] / 2**20, 1, "memory")
    for nodes in (1, 3):
        row = Row(Setup(nodes, partitions=1), "start", "flyq")
        yield Target(RESOURCES, "idle broker memory / limit", row, 70, 1, "memory")
        yield Target(RESOURCES, "idle broker memory / Kafka", row, row._replace(system="kafka"), None, "memory")
        yield Target(RESOURCES, "startup / Kafka", row, row._replace(system="kafka"), None, "seconds")


def make_targets(full: bool) -> list[Target]:
    """Return the targets of the default run, or of the full matrix."""
    bases = [Setup(*values) for values in itertools.product((1, 3), ("os", "fsync"))]
    setups = list(bases)
    for base in bases if full else bases[:1]:
        setups += [base._replace(partitions=count) for count in (120, 1000)]
        setups += [base._replace(shape=shape) for shape in (SHAPES if full else ("mixed",)) if shape != base.shape]
    paced = [base._replace(partitions=1) for base in bases if full or base.durability == "os"]
    return [
        *(target for setup in setups for target in _throughput(setup, full)),
        *_validation(),
        *_formats(),
        *(target for setup in paced for target in _latency(setup, full)),
        *_resources(),
    ]


def select(targets: Sequence[Target], patterns: Sequence[str], references: bool = True) -> list[Row]:
    """Return the rows whose names contain a glob pattern, and the rows that they are compared with.

    Raises:
        ValueError: A pattern matches no row.
    """
    rows = list(dict.fromkeys(row for target in targets for row in target.rows))
    selected: set[Row] = set()
    for pattern in patterns or ("",):
        if not (matches := {row for row in rows if fnmatchcase(f"{row}$", f"*{pattern}*")}):
            raise ValueError(f"no row matches {pattern!r}; see --list")
        selected |= matches
    while references and (
        added := {row for target in targets if target.row in selected for row in target.rows} - selected
    ):
        selected |= added
    return [row for row in rows if row in selected]


def schedule(rows: Sequence[Row], runs: int) -> list[tuple[Row, ...]]:
    """Return groups of rows in running order: every group once, then the repetitions, the standard setup's first.

    A group holds rows that are compared with each other, so repeating whole groups interleaves them.
    """
    groups: dict[tuple[Setup, str], tuple[Row, ...]] = {}
    for row in rows:
        pure = row.client == "aiokafka" or (row.system == "pure" and row.client != "confluent")
        kind = "pure" if pure else row.source.action
        groups[row.setup, kind] = (*groups.get((row.setup, kind), ()), row)
    standard = [group for (setup, kind), group in groups.items() if (setup, kind) == (Setup(setup.nodes), "produce")]
    others = [group for group in groups.values() if group not in standard]
    first = [tuple(filter(_is_repeated_first, group)) for group in standard]
    rest = [tuple(itertools.filterfalse(_is_repeated_first, group)) for group in standard]
    rest += [group for group in others if group[0].action != "start"]
    return [group for group in (*standard, *others, *first * (runs - 1), *rest * (runs - 1)) if group]


def _is_repeated_first(row: Row) -> bool:
    return row.action != "cross" and row.client not in ("run", "serial-send_many")
