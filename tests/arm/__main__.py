"""`make test-arm`: run the tests in which the processor can matter on aarch64, under emulation.

The arguments go to pytest. Paths among them replace `SUITES`.
"""

from __future__ import annotations

import os
import platform
import shutil
import sys

from tests.arm import emulator
from tests.support.programs import arm_tools

SUITES = [
    "tests/arm/checks.py",
    # The accelerator, the formats and the system calls
    "tests/unit/records", "tests/unit/protocol", "tests/unit/storage", "tests/unit/secondary", "tests/unit/host",
    "tests/unit/client/producer", "tests/unit/client/consumer", "tests/unit/client/test_partitioner.py",
    "tests/unit/client/test_kafka_partitioners.py", "tests/unit/client/group/run/test_confirmation.py",
    "tests/unit/client/group/exactly_once/test_exactly_once.py", "tests/unit/client/group/test_runner_order.py",
    "tests/unit/broker/services/test_converter.py", "tests/unit/broker/services/test_max_timestamp.py",
    "tests/fuzz/test_fuzz.py", "tests/fuzz/test_parser_regressions.py",
    # The compiled core
    "tests/unit/kafka", "tests/unit/replica/core",
    # Real brokers
    "tests/integration/broker/test_produce_and_fetch.py", "tests/integration/reads/test_mixed_formats.py",
    "tests/integration/kafka/test_data.py", "tests/integration/client/test_producer.py",
    "tests/integration/sync/test_producing.py", "tests/integration/cluster/test_three_brokers.py",
]  # fmt: skip
LEFT_OUT = [
    # QEMU 7.2 has no preadv2.
    "tests/unit/host/test_cached_reads.py::test_cached_bytes_are_read_without_a_thread",
    "tests/unit/host/test_cached_reads.py::test_offsets_have_64_bits",
    "tests/unit/host/test_cached_reads.py::test_an_error_names_the_file",
    "tests/unit/host/test_cached_reads.py::test_the_call_does_not_wait",
    "tests/unit/storage/log/test_log.py::test_cached_only_never_opens_a_file",
    # Its statx reports that the mount id is present, but always returns 0.
    "tests/unit/host/test_os_filesystem.py::test_the_boot_identity_holds_boot_and_mount",
    # It ignores a program's RLIMIT_AS, which would also limit the emulator.
    "tests/fuzz/test_fuzz.py::test_a_large_allocation_is_found",
]


def main(arguments: list[str]) -> None:
    if platform.machine() != "x86_64" or sys.version_info[:2] != (3, 11) or not shutil.which("apt-get"):
        sys.exit("make test-arm needs Debian 12 on x86-64, and Python 3.11 in .venv")
    if missing := arm_tools.provide():
        sys.exit(f"{missing}, or run as root with FLYQ_TEST_PRIVILEGED=1")
    emulator.install()
    emulator.build()
    options = ["--tier=fast", "--tier=slow", f"--override-ini=testpaths={' '.join(SUITES)}"]
    options += [f"--deselect={test}" for test in LEFT_OUT]
    options += ["--numprocesses=auto", "--maxprocesses=8"]  # emulated tests wait little, so one for each core
    os.chdir(emulator.TREE)
    os.environ.pop("PYTHONPATH", None)
    os.environ["FLYQ_TEST_HOST_PYTHON"] = sys.executable
    os.execv(emulator.PYTHON, [emulator.PYTHON, "-m", "tests.runners.run_parallel", *options, *arguments])  # noqa: S606


if __name__ == "__main__":
    main(sys.argv[1:])
