"""Reads `tests/before_release.txt`, the list of slow tests that CI leaves out."""

import re
from pathlib import Path

LIST = Path(__file__).parents[1] / "before_release.txt"


def parse(text):
    """Return the listed patterns of test names, by file."""
    patterns = {}
    for line in text.splitlines():
        if line.startswith("tests/"):
            names = patterns.setdefault(line, [])
        elif line.strip() and not line.startswith("#"):
            names.append(line.strip())
    return patterns


def is_listed(patterns, nodeid):
    # `fnmatch` would take the brackets around a test's parameters for a set of characters.
    file, _, name = nodeid.partition("::")
    return any(re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), name) for pattern in patterns.get(file, ()))
