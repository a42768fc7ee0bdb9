"""The cases in which a healthy broker is late, so that being late does not make it slow (B13).

Each docstring names the healthy workload that its exemption protects. A demotion would not help that workload: the
delay would move to the broker that takes over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from statistics import median_low

from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.limits import MIB
from flyq.replica.demotion.delay_comparison import CAUSE_SECONDS, LATE_SECONDS, DelayComparison
from flyq.replica.demotion.delay_report import REPORT_SECONDS, DelayReport

SATURATED_CPU = 0.5
BUSY_CPU = 0.2
BUSY_BYTES_PER_SECOND = MIB
"""Less load than these two never explains a delay."""
SIMILAR_LOAD = 0.8
"""Two loads are similar if the lower is at least this share of the higher."""
PEAK_SECONDS = 600.0


class PeakTraffic:
    """The most bytes per second that any broker has received and sent in the last `PEAK_SECONDS`."""

    def __init__(self) -> None:
        self._highest: deque[float] = deque(maxlen=round(PEAK_SECONDS / REPORT_SECONDS))

    def add(self, reports: Mapping[int, DelayReport]) -> None:
        self._highest.append(max((_traffic(reports, broker) for broker in reports), default=0.0))

    def read(self) -> float:
        return max(self._highest)


def catching_up(image: MetadataImage) -> set[int]:
    """Return the brokers outside an ISR. Protects a restart, after which a broker copies all that it has missed."""
    incomplete = (state for state in _partitions(image) if state.isr and len(state.isr) < len(state.replicas))
    return {broker for state in incomplete for broker in state.original if broker not in state.isr}


def is_moving_replicas(image: MetadataImage, broker: int) -> bool:
    """Protects a reassignment, in which a leader and a new replica copy a whole log besides their usual work."""
    return any(state.reassignment and broker in (state.leader, *state.adding) for state in _partitions(image))


def is_overloaded(late: DelayComparison, peak: PeakTraffic) -> bool:
    """Return whether load explains the delay. Under saturation, the queue forms at a broker that is slightly slower."""
    return _is_busiest(late) or _is_cluster_saturated(late) or _is_cpu_bound(late) or _is_link_full(late, peak)


def _is_busiest(late: DelayComparison) -> bool:
    """Protects a hot partition, or one with many readers: its broker has clearly more load than any other."""
    return _is_busy(late) and all(_load(late, other) < SIMILAR_LOAD * _load(late, late.broker) for other in late.others)


def _is_cluster_saturated(late: DelayComparison) -> bool:
    """Protects a bulk load that is more than the cluster can store: the other brokers delay writes too."""
    return _is_busy(late) and (late.usual_delay() or 0.0) >= LATE_SECONDS


def _is_cpu_bound(late: DelayComparison) -> bool:
    """Protects many small requests, which use up a broker's core or its fair share of shared cores.

    A starved broker, in contrast, gets less CPU time than the others.
    """
    own, usual_cpu = late.reports[late.broker], median_low(report.cpu for report in late.others.values())
    # With little traffic, no long backlog can wait in the sockets, so a lack of CPU would show in the timers.
    may_lack_cpu = late.cause() != "disk" and (_is_busy(late) or own.loop_lag >= CAUSE_SECONDS)
    return may_lack_cpu and own.cpu >= min(SATURATED_CPU, max(BUSY_CPU, SIMILAR_LOAD * usual_cpu))


def _is_link_full(late: DelayComparison, peak: PeakTraffic) -> bool:
    """Protects traffic at the network's bandwidth: no broker has shown that its link carries clearly more."""
    return late.cause() == "network" and _is_busy(late) and _load(late, late.broker) >= SIMILAR_LOAD * peak.read()


def _is_busy(late: DelayComparison) -> bool:
    return _load(late, late.broker) >= BUSY_BYTES_PER_SECOND


def _load(late: DelayComparison, broker: int) -> float:
    """Return a broker's bytes per second on the resource that causes the delay."""
    return (_written if late.cause() == "disk" else _traffic)(late.reports, broker)


def _written(reports: Mapping[int, DelayReport], broker: int) -> float:
    """Return the bytes per second that a broker receives and stores."""
    return reports[broker].produced + sum(report.pushed.get(broker, 0.0) for report in reports.values())


def _traffic(reports: Mapping[int, DelayReport], broker: int) -> float:
    """Return the bytes per second that a broker receives and sends."""
    return _written(reports, broker) + reports[broker].fetched + sum(reports[broker].pushed.values())


def _partitions(image: MetadataImage) -> Iterator[PartitionState]:
    return (state for topic in image.topics_by_id.values() for state in topic.partitions)
