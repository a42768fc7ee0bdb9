"""When a disk counts as stalled, and what its broker does about it (B6)."""

from __future__ import annotations

import pytest

from flyq.metadata.commands.commands import SetDiskState
from flyq.replica.liveness.disk_state import (
    HANDOVER_SECONDS,
    QUEUE_MEMORY_SECONDS,
    RECOVERY_SECONDS,
    DiskReporter,
    DiskWaits,
    SlowReadDetector,
    StallDetector,
)
from tests.support.metadata.cluster import MetadataCluster


class Disk:
    """Runs the detector's probes in simulated time."""

    def __init__(self):
        self.detector, self.now, self.probes, self.started = StallDetector(), 0.0, 0, None

    def run(self, seconds, latency, waiting=0.0, failed=False, queue=0.0, lag=0.0):
        """Return every value that `stalled` had."""
        seen = set()
        for _ in range(round(seconds * 4)):
            self.now += 0.25
            self.detector.timer_fired(lag)
            if self.started is not None and self.started + latency <= self.now:
                self.detector.probe_finished(max(self.started + latency, self.now - 0.25), None if failed else latency)
                self.started = None
            if self.detector.tick(self.now, DiskWaits(waiting, queue)):
                self.started, self.probes = self.now, self.probes + 1
            seen.add(self.detector.stalled)
        return seen


def test_a_fast_disk_is_never_probed():
    disk = Disk()
    disk.detector.write_finished(0.1)
    assert disk.run(60, 0.01, waiting=0.1) == {False} and disk.probes == 0


def test_one_slow_write_costs_one_probe():
    disk = Disk()
    disk.detector.write_finished(3.0)
    assert disk.run(60, 0.01) == {False} and disk.probes == 1


@pytest.mark.parametrize(("latency", "failed"), [(0.8, False), (1.9, False), (3, False), (1e9, False), (0.01, True)])
def test_a_bad_disk_stays_stalled_without_further_writes_until_it_recovers(latency, failed):
    disk = Disk()
    disk.detector.write_finished(0.8)
    disk.run(5, latency, failed=failed)
    assert disk.run(60, latency, failed=failed) == {True}
    assert disk.run(RECOVERY_SECONDS - 2.5, 0.01) == {True}
    disk.run(4, 0.01)
    probes = disk.probes
    assert disk.run(60, 0.01) == {False} and disk.probes == probes


def test_one_hung_file_is_enough():
    disk = Disk()
    assert disk.run(10, 0.01, waiting=4.9) == {False}
    assert disk.run(10, 0.01, waiting=5.0) == {True}


@pytest.mark.parametrize("latency", [0.15, 0.6])
def test_a_long_queue_on_a_slow_disk_is_a_stall_that_outlasts_the_queue(latency):
    disk = Disk()
    assert disk.run(60, latency, waiting=latency, queue=2) == {False}
    assert disk.run(1, latency, queue=3) == {True}
    assert disk.run(200, 0.6 * latency) == {True}
    disk.run(RECOVERY_SECONDS + 1, 0.01)
    assert not disk.detector.stalled


def test_a_disk_that_was_never_faster_recovers_some_time_after_its_queue():
    disk = Disk()
    disk.run(5, 0.15, queue=5)
    assert disk.run(QUEUE_MEMORY_SECONDS + RECOVERY_SECONDS + 1, 0.15) == {True, False}
    assert not disk.detector.stalled


def test_a_burst_of_work_on_a_fast_disk_is_no_stall():
    disk = Disk()
    for _ in range(20):
        assert disk.run(1, 0.02, queue=30) | disk.run(1, 0.4, queue=30) == {False}


@pytest.mark.parametrize(("latency", "lag"), [(0.2, 0.05), (1.0, 0.3)])
def test_a_shortage_of_cpu_is_no_stall_and_hides_no_hung_disk(latency, lag):
    disk = Disk()
    assert disk.run(60, latency, waiting=latency, queue=30, lag=lag) == {False}
    assert True in disk.run(4, 1e9, waiting=1, lag=lag)


def test_a_disk_that_is_slow_again_and_again_stays_stalled():
    disk = Disk()
    rounds = [disk.run(4, 1, waiting=1) | disk.run(15, 0.01) for _ in range(10)]
    assert rounds[3:] == [{True}] * 7
    disk.run(100, 0.01)
    assert True in disk.run(4, 1, waiting=1)
    disk.run(RECOVERY_SECONDS + 1, 0.01)
    assert not disk.detector.stalled


def test_only_lasting_slow_reads_are_reported():
    detector, reported = SlowReadDetector(), []
    for now in range(40):
        detector.tick(now, 1.5 if now in (0, 1, 10, 20, 22, 24, 26) else 0.5)
        reported += [now] * detector.slow
    assert reported == [*range(24, 31)]


def test_a_report_is_repeated_until_applied():
    cluster, reporter = MetadataCluster(2), DiskReporter(1)
    assert reporter.report(cluster.image, 1, 1, full=False, stalled=False) is None
    report = SetDiskState(1, 1, True, False)
    assert [reporter.report(cluster.image, 1, now, full=True, stalled=False) for now in (3, 3.1, 4)] == [
        report,
        None,
        report,
    ]
    cluster.do(report)
    assert reporter.report(cluster.image, 1, 5, full=True, stalled=False) is None
    assert reporter.report(cluster.image, 1, 6, full=False, stalled=False) == SetDiskState(1, 1, False, False)


def test_the_controller_role_goes_only_to_a_live_unimpaired_voter():
    cluster, reporter = MetadataCluster(5), DiskReporter(1)
    cluster.fence(2)
    cluster.set_disk_state(3, full=True)
    assert reporter.successor(cluster.image, [2, 3], 0) is None
    assert reporter.successor(cluster.image, [2, 3, 5, 4], 0) == 5
    assert reporter.successor(cluster.image, [4], HANDOVER_SECONDS / 2) is None
    assert reporter.successor(cluster.image, [4], HANDOVER_SECONDS) == 4
