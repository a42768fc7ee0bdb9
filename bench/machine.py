"""Describe the hardware and software that a benchmark ran on."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import subprocess
import time
from pathlib import Path
from typing import Any

from bench.stats import percentile
from flyq.version import __version__

_PACKAGES = ("uvloop", "cbor2", "msgspec", "fastcrc", "aiohttp", "cramjam")
_MEASURED_CODE = ("flyq", "bench", "pyproject.toml", "tools/build_*.py", ":!bench/results", ":!bench/README.md")


def describe_machine(directory: Path) -> dict[str, Any]:
    """Describe the CPU, memory, kernel, the file system of `directory`, and the load from other processes."""
    return {
        "cpu": _proc_field("/proc/cpuinfo", "model name") or platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_mib": int((_proc_field("/proc/meminfo", "MemTotal") or "0 kB").split()[0]) // 1024,
        "system": f"{platform.system()} {platform.release()}",
        "filesystem": _filesystem(directory),
        "fdatasync_ms": round(fdatasync_ms(directory), 3),
        "load_before": round(os.getloadavg()[0], 2),
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def describe_versions() -> dict[str, str]:
    """Return the versions of Python, FlyQ and its dependencies; `-` means not installed."""
    versions = {"python": platform.python_version(), "flyq": __version__, "commit": measured_commit()}
    for name in _PACKAGES:
        try:
            versions[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            versions[name] = "-"
    return versions


def fdatasync_ms(directory: Path, repetitions: int = 50) -> float:
    """Return the median duration of an fdatasync after appending 4 KiB."""
    path = directory / "bench-fdatasync"
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        durations = []
        for _ in range(repetitions):
            os.write(file, b"\0" * 4096)
            begin = time.perf_counter()
            os.fdatasync(file)
            durations.append(time.perf_counter() - begin)
        return percentile(sorted(durations), 0.5) * 1000
    finally:
        os.close(file)
        path.unlink()


def _proc_field(path: str, name: str) -> str:
    for line in Path(path).read_text().splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return ""


def _filesystem(directory: Path) -> str:
    """Return the type of the file system that holds `directory`."""
    longest_match, filesystem = "", "unknown"
    path = str(directory.resolve())
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mount_point, name, *_ = line.split()
        inside = path == mount_point or path.startswith(mount_point.rstrip("/") + "/")
        if inside and len(mount_point) >= len(longest_match):
            longest_match, filesystem = mount_point, name
    return filesystem


def measured_commit() -> str:
    """Return the last commit that changed the measured code, with `+` if that code has uncommitted changes.

    Returns `-` outside a repository.
    """
    root = Path(__file__).resolve().parents[1]

    def git(*arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=root, capture_output=True, text=True, check=True, timeout=30
        ).stdout.strip()

    try:
        changed = git("--no-optional-locks", "status", "--porcelain", "--", *_MEASURED_CODE)
        return git("log", "-1", "--format=%H", "--", *_MEASURED_CODE)[:12] + ("+" if changed else "")
    except (OSError, subprocess.SubprocessError):
        return "-"
