"""Process and file system statistics. Some are available only on Linux."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import resource
import sys
import time

_TARGET_OPEN_FILES = 65_536


def open_files() -> tuple[int, int]:
    """Return the number of open descriptors (-1 if unknown) and their limit (-1 if unlimited). Blocks briefly."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        count = len(os.listdir("/proc/self/fd")) - 1  # exclude the descriptor used for the listing
    except OSError:
        count = -1
    return count, -1 if limit == resource.RLIM_INFINITY else limit


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files to 65,536, or to the hard limit if that is lower. Failures are ignored."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _TARGET_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _TARGET_OPEN_FILES)
    if 0 <= soft < wanted:
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def resident_bytes(pid: int | str = "self", *, count_mapped: bool = True) -> int:
    """Return the resident set size, or -1 if it is unknown. `count_mapped` adds mapped files and shared memory."""
    try:
        with open(f"/proc/{pid}/statm", encoding="ascii") as file:
            resident, mapped = map(int, file.read().split()[1:3])
    except (OSError, ValueError):
        return -1
    return (resident if count_mapped else resident - mapped) * resource.getpagesize()


class _MallInfo(ctypes.Structure):
    """`struct mallinfo2` of glibc."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in (
            "arena",
            "ordblks",
            "smblks",
            "hblks",
            "hblkhd",
            "usmblks",
            "fsmblks",
            "uordblks",
            "fordblks",
            "keep",
        )
    ]


def freed_bytes() -> int:
    """Return the bytes of freed, mostly resident memory that glibc keeps for reuse, or -1 without glibc 2.33+."""
    try:
        mallinfo2 = ctypes.CDLL(None).mallinfo2
    except (OSError, TypeError, AttributeError):
        return -1
    mallinfo2.restype = _MallInfo
    return int(mallinfo2().fordblks)  # the total size of the free blocks


def process_metrics() -> dict[str, float]:
    """Return the available process metrics by Prometheus name, without the `process_` prefix. Blocks briefly."""
    times = os.times()
    found: dict[str, float] = {"cpu_seconds_total": times.user + times.system}
    count, limit = open_files()
    optional = ("open_fds", count), ("max_fds", limit), ("freed_memory_bytes", freed_bytes())
    found |= {name: number for name, number in optional if number >= 0}
    try:
        with open("/proc/self/statm", encoding="ascii") as file:
            virtual, resident = file.read().split()[:2]
        with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
            ticks = int(file.read().rpartition(")")[2].split()[19])  # the process's start, in clock ticks since boot
    except (OSError, ValueError, IndexError):
        return found
    found["virtual_memory_bytes"] = int(virtual) * resource.getpagesize()
    found["resident_memory_bytes"] = int(resident) * resource.getpagesize()
    found["start_time_seconds"] = _unix_time(ticks)
    return found


@functools.cache
def _unix_time(ticks: int) -> float:
    """Convert clock ticks since boot. The result is cached, because alerts take any change for a restart."""
    since_boot = time.clock_gettime(time.CLOCK_BOOTTIME)
    return round(time.time() - since_boot + ticks / os.sysconf("SC_CLK_TCK"), 2)


def mounts() -> dict[str, str]:
    """Return the type of the file system at each mount point, or nothing if they are unknown."""
    try:
        with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
            lines = file.readlines()
    except OSError:
        return {}
    found = {}
    for line in lines:
        before, separator, after = line.partition(" - ")
        fields = before.split()
        if separator and len(fields) >= 5 and after.split():
            # A later mount at the same path hides the earlier one.
            found[fields[4].replace("\\040", " ")] = after.split()[0]
    return found


def filesystem_of(path: str) -> str:
    """Return the type of the file system that contains `path`, such as `ext4`, or an empty string if unknown."""
    real, types = os.path.realpath(path), mounts()
    containing = [mount for mount in types if mount in ("/", real) or real.startswith(mount + "/")]
    return types[max(containing, key=len)] if containing else ""


def python_version() -> str:
    """Return the implementation and version, such as `cpython 3.11.7`."""
    return f"{sys.implementation.name} {'.'.join(map(str, sys.version_info[:3]))}"
