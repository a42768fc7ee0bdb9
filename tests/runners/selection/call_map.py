"""The map from test files to the functions that they called and the files that they opened, when they last passed.

It is kept outside the checkout and shared by all clones. Each entry names the snapshot of the code that it ran on, so
an old entry, or one from another clone, selects more tests but is never wrong. To find the tests of one function:

    CallMap().callers("fast", "flyq/storage/log.py", "Log.append")
"""

import json
import os
import tempfile
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from tests.runners.selection.recorder import slot
from tests.runners.selection.snapshots import Snapshots


class Entry(NamedTuple):
    """A test file's last successful run. `seconds` is its duration, and `slots` are those of `recorder.slot`."""

    snapshot: str
    seconds: float
    slots: frozenset[int]


def default_directory() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return Path(os.environ.get("FLYQ_TEST_MAP") or cache / "flyq/test-map").absolute()


class CallMap:
    """Has one file for each tier and test file, which is replaced atomically."""

    def __init__(self, directory: Path | None = None) -> None:
        self.directory = directory or default_directory()
        self.snapshots = Snapshots(self.directory / "snapshots.git")

    def entries(self, tier: str) -> dict[str, Entry]:
        """Return a tier's entries by the test file's path. One that a crash left incomplete counts as missing."""
        found = {}
        for path in (self.directory / tier).glob("*.json"):
            try:
                snapshot, seconds, slots = json.loads(path.read_text())
            except (ValueError, FileNotFoundError):
                continue
            found[unquote(path.stem)] = Entry(snapshot, seconds, frozenset(slots))
        return found

    def callers(self, tier: str, path: str, function: str) -> list[str]:
        """Return the test files that called a function, such as `Log.append`, the shortest first."""
        entries, wanted = self.entries(tier), slot(path, function)
        files = [file for file, entry in entries.items() if wanted in entry.slots]
        return sorted(files, key=lambda file: entries[file].seconds)

    def store(self, tier: str, test_file: str, entry: Entry) -> None:
        path = self._path(tier, test_file)
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
            json.dump([entry.snapshot, entry.seconds, sorted(entry.slots)], file)
        os.replace(file.name, path)

    def forget(self, tier: str, test_file: str) -> None:
        self._path(tier, test_file).unlink(missing_ok=True)

    def _path(self, tier: str, test_file: str) -> Path:
        return self.directory / tier / f"{quote(test_file, safe='')}.json"
