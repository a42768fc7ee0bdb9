"""Load and apply planted bugs. Each is a file in `breakages/` with this format:

    A one-sentence description of the bug.
    find: the module and arguments of the simulation that should detect it

    a unified diff

Create the diff with `git diff -U1`; `git apply` and `patch -p1` accept the files unchanged. This module locates each
hunk by its text alone, so a patch survives changes elsewhere in the file, and is rejected if its own lines changed.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[3]
DIRECTORY = Path(__file__).parent / "breakages"


class PatchOutdated(Exception):
    """The text that a patch replaces is missing, or occurs more than once."""


class Change(NamedTuple):
    """One hunk: the original text and its replacement."""

    file: str
    old: str
    new: str


class Breakage(NamedTuple):
    """One patch file. `found_by` holds the arguments for `python -m`."""

    name: str
    description: str
    found_by: tuple[str, ...]
    changes: tuple[Change, ...]

    @property
    def simulation(self) -> str:
        """The name of the simulation, such as `raft` or `replication`."""
        return self.found_by[-1] if "--what" in self.found_by else self.found_by[0].split(".")[-2]


def breakages() -> list[Breakage]:
    """Return all planted bugs, sorted by name."""
    return [parse(path.stem, path.read_text()) for path in sorted(DIRECTORY.glob("*.patch"))]


def parse(name: str, text: str) -> Breakage:
    """Parse the text of a patch file."""
    head, _, diff = text.partition("\n\n")
    description, found_by = head.split("\n")
    command = found_by.removeprefix("find: ").split()
    changes: list[Change] = []
    file = ""
    for line in diff.splitlines(keepends=True):
        if line.startswith("+++ b/"):
            file = line[6:].strip()
        elif line.startswith("@@ "):
            changes.append(Change(file, "", ""))
        elif not line.startswith("--- a/"):
            kind, rest = line[0], line[1:]
            _, old, new = changes[-1]
            changes[-1] = Change(file, old + rest * (kind != "+"), new + rest * (kind != "-"))
    return Breakage(name, description, tuple(command), tuple(changes))


def patched_files(breakage: Breakage, root: Path = ROOT) -> dict[str, str]:
    """Return the patched text of each affected file. Raises `PatchOutdated`."""
    texts: dict[str, str] = {}
    for file, old, new in breakage.changes:
        text = texts.get(file) or (root / file).read_text()
        if text.count(old) != 1:
            raise PatchOutdated(
                f"{breakage.name}.patch matches {file} {text.count(old)} times instead of once; "
                f"regenerate the patch:\n{old}"
            )
        texts[file] = text.replace(old, new)
    return texts
