"""The benchmarks' disks and core placement. No test checks a speed."""

import os
import shutil
import subprocess
import sys

import pytest

from bench import disks
from bench.machine import describe_machine
from bench.options import Options
from bench.process import one_core_each
from bench.systems.programs import Unavailable
from tests.support.programs import debian
from tests.support.storage.loop_disk import require_privileges

pytestmark = pytest.mark.slow

TIME_FLUSHES = """
import os, sys, time
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
for flush in (os.fsync, os.fdatasync):
    start = time.monotonic()
    flush(file)
    print(time.monotonic() - start)
os.fsync(file + 100)
"""


def test_a_slow_disk_delays_flushes_and_keeps_their_errors(tmp_path, monkeypatch):
    monkeypatch.setenv("FLYQ_BENCH_CACHE", str(tmp_path))
    with disks.on_disk(disks.FLUSH_8_MS, Options(tmp_path)) as options:
        command = [sys.executable, "-S", "-c", TIME_FLUSHES, tmp_path / "file"]
        done = subprocess.run(command, env=dict(options.environment), capture_output=True, text=True, check=False)
    assert [float(seconds) >= 0.008 for seconds in done.stdout.split()] == [True, True]
    assert "Bad file descriptor" in done.stderr


def test_a_file_system_is_mounted_only_with_permission(tmp_path, monkeypatch):
    monkeypatch.delenv("FLYQ_TEST_PRIVILEGED", raising=False)
    with pytest.raises(Unavailable, match="FLYQ_TEST_PRIVILEGED=1"), disks.on_disk(disks.XFS, Options(tmp_path)):
        pass


@pytest.mark.privileged
@pytest.mark.parametrize(("kind", "package"), [(disks.EXT4, "e2fsprogs"), (disks.XFS, "xfsprogs")])
def test_a_file_system_is_removed_after_a_failed_run(tmp_path, kind, package):
    require_privileges()
    if shutil.which(f"mkfs.{kind}") is None:
        debian.install(package)
    require_privileges(f"mkfs.{kind}", "losetup")
    with pytest.raises(ZeroDivisionError), disks.on_disk(kind, Options(tmp_path)) as options:
        assert os.path.ismount(options.directory)
        assert describe_machine(options.directory)["filesystem"] == kind
        raise ZeroDivisionError
    assert list(tmp_path.iterdir()) == []


def test_brokers_and_clients_get_different_cores_during_a_run():
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        pytest.skip("needs two cores")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as broker:
        with one_core_each([broker.pid]), subprocess.Popen(["cat"], stdin=subprocess.PIPE) as client:
            assert os.sched_getaffinity(broker.pid) == {max(cores)}
            assert os.sched_getaffinity(client.pid) == {min(cores)}
        assert os.sched_getaffinity(broker.pid) == os.sched_getaffinity(0) == cores
