"""A cache of generated C and compiled files, which all clones share.

A file's name is a hash of everything that determines its content. Files are copied in atomically and copied out, so
builds need no lock, and the directory can be deleted at any time.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import dataclass
from pathlib import Path

VARIABLE = "FLYQ_BUILD_CACHE"
MAX_BYTES = 512 * 1024 * 1024
_SUFFIX = ".cached"


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def default_directory() -> str:
    """Return the directory for builds in a checkout. It is empty if the cache is turned off."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    directory = os.environ.get(VARIABLE, os.path.join(home, "flyq", "build"))
    return directory and os.path.abspath(directory)


def toolchain() -> str:
    """Identify the interpreter, the C compiler and their settings, wherever they are installed."""
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    try:
        version = subprocess.run([*compiler, "--version"], capture_output=True).stdout
    except OSError:  # compiling reports it
        version = b""
    headers = [path.read_bytes() for path in sorted(Path(sysconfig.get_path("include")).rglob("*.h"))]
    variables = [os.environ.get(name) for name in ("CC", "CFLAGS", "CPPFLAGS", "LDFLAGS", "LDSHARED")]
    return digest(sys.version, sysconfig.get_config_var("EXT_SUFFIX"), platform.libc_ver(), version, headers, variables)


@dataclass(frozen=True)
class BuildCache:
    """The cache in `directory`. If that is empty, nothing is stored."""

    directory: str
    max_bytes: int = MAX_BYTES

    def restore(self, key: str, target: Path) -> bool:
        """Copy the file of `key` to `target`, and return whether the cache had it."""
        target.parent.mkdir(parents=True, exist_ok=True)
        if not self.directory:
            return False
        entry = Path(self.directory, key + _SUFFIX)
        try:
            shutil.copy(entry, target)
        except OSError:
            return False
        with contextlib.suppress(OSError):
            os.utime(entry)
        return True

    def store(self, key: str, source: Path) -> None:
        """Keep a copy of `source`. A cache that cannot be written does not fail the build."""
        if not self.directory:
            return
        try:
            os.makedirs(self.directory, exist_ok=True)
            descriptor, partial = tempfile.mkstemp(_SUFFIX, "partial-", self.directory)
            with open(descriptor, "wb") as file:
                file.write(source.read_bytes())
                file.flush()
                os.fsync(descriptor)
            shutil.copymode(source, partial)
            os.replace(partial, Path(self.directory, key + _SUFFIX))
            self._trim()
        except OSError as error:
            print(f"{source.name} was not cached; set {VARIABLE} to another directory: {error}", file=sys.stderr)

    def _trim(self) -> None:
        """Delete the least recently used files that exceed the limit."""
        entries = {}
        for path in Path(self.directory).glob(f"*{_SUFFIX}"):
            with contextlib.suppress(FileNotFoundError):
                entries[path] = path.stat()
        total = 0
        for path in sorted(entries, key=lambda path: entries[path].st_mtime_ns, reverse=True):
            total += entries[path].st_size
            if total > self.max_bytes:
                path.unlink(missing_ok=True)
