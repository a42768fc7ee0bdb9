"""The rows to measure and the targets that compare them. The system `base` is the version that `--base` names."""

from __future__ import annotations

from bench.fleet.clients import FRANZ_GO
from bench.headline.plan import Row, Setup, Target

DISTANT = "20ms"
"""The value of `Setup.shape` for brokers that are `ROUND_TRIP_SECONDS` apart."""
ROUND_TRIP_SECONDS = 0.02

COSTS = "Per record of 100 producers, against the limit"
PAUSES = "The longest write with much state"
NEAR = "Against the base version"
FAR = "The same with a round trip of 20 ms between brokers"
SECTIONS = (COSTS, PAUSES, NEAR, FAR)

_SETUP = Setup(3, "fsync")
_PRODUCERS = Row(_SETUP, "produce-100", "flyq", FRANZ_GO)
_WRITES = (
    ("100 producers", _PRODUCERS, "rate"),
    ("100 producers", _PRODUCERS._replace(setup=_SETUP._replace(partitions=120)), "rate"),
    ("bulk writes", Row(_SETUP, "produce", "flyq", "send"), "rate"),
    ("latency at 1,000 records/s", Row(_SETUP._replace(partitions=1), "paced-produce", "flyq"), "p50"),
)
_GROUPS = Row(_SETUP._replace(partitions=30), "groups", "flyq", "20000")


def _against_base(section: str, label: str, row: Row, metric: str) -> Target:
    if section == FAR:
        row = row._replace(setup=row.setup._replace(shape=DISTANT))
    tolerance = 0 if section == FAR else -0.1 if metric == "rate" else 0.1
    return Target(section, label, row, row._replace(system="base"), 1 + tolerance, metric)


TARGETS = [
    *(
        Target(COSTS, name, _PRODUCERS, limit, 1, name)
        for name, limit in (("flushes", 0.2), ("pushes", 0.6), ("acks", 0.6))
    ),
    Target(PAUSES, "20,000 groups / 2,000", _GROUPS, _GROUPS._replace(client="2000"), 1.5, "seconds"),
    *(_against_base(section, *line) for section in (NEAR, FAR) for line in _WRITES),
    _against_base(NEAR, "failover", Row(_SETUP._replace(partitions=100), "failover", "flyq"), "seconds"),
    _against_base(NEAR, "idle memory", Row(_SETUP._replace(partitions=1), "start", "flyq"), "memory"),
]
