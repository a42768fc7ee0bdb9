"""Compare the map's entries with the working tree, and renew them from the reports of a run."""

import functools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.runners.selection.call_map import CallMap, Entry
from tests.runners.selection.reach import Reach, reach_of


def entry_key(tier: str, variables: Mapping[str, str]) -> str:
    """Return the name under which a tier is recorded. These variables change which tests and which code run."""
    names = ("FLYQ_TEST_PRIVILEGED", "FLYQ_NO_EXTENSIONS")
    return "-".join([tier, *(name for name in names if variables.get(name, "") not in ("", "0"))])


def read_sources(checkout: Path) -> dict[str, str]:
    """Return the text of each Python file by its relative path."""
    directories = [path for path in checkout.iterdir() if not path.name.startswith(".") and path.name != "build"]
    paths = [path for directory in directories for path in directory.glob("**/*.py")]
    return {str(path.relative_to(checkout)): path.read_text("utf-8", "surrogateescape") for path in paths}


def unchanged_files(call_map: CallMap, keys: Sequence[str], snapshot: str, sources: Mapping[str, str]) -> set[str]:
    """Return the test files that have passed in all these tiers, and that no later change reaches."""

    @functools.cache
    def reach_since(old: str) -> Reach:
        paths = call_map.snapshots.changed_paths(old, snapshot)
        return reach_of({path: call_map.snapshots.text(old, path) for path in paths}, sources)

    def unchanged_in(key: str) -> set[str]:
        entries = call_map.entries(key).items()
        return {file for file, entry in entries if not reach_since(entry.snapshot).includes(file, entry.slots)}

    return set.intersection(*map(unchanged_in, keys))


def store_results(call_map: CallMap, keys: Sequence[str], snapshot: str, reports: Sequence[dict]) -> None:
    """Record each file whose tests have all passed. The others are selected until they do."""
    at_import = {slot for report in reports for slot in report["at_import"]}
    parts_by_file = defaultdict(list)
    for report in reports:
        for file, part in report["files"].items():
            parts_by_file[file].append(part)
    for file, parts in parts_by_file.items():
        # Every worker collects all tests, but a file's tests can run in several workers.
        has_passed = sum(part["passed"] for part in parts) == max(part["tests"] for part in parts)
        slots = frozenset(at_import.union(*(part["slots"] for part in parts)))
        entry = Entry(snapshot, round(sum(part["seconds"] for part in parts), 2), slots)
        for key in keys:
            if has_passed:
                call_map.store(key, file, entry)
            else:
                call_map.forget(key, file)
