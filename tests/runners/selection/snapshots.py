"""Snapshots of a working tree, including uncommitted and untracked files, in a git repository of their own."""

import os
import subprocess
import tempfile
from pathlib import Path


class Snapshots:
    """Stores them in `directory`, which several clones can share."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def take(self, checkout: Path) -> str:
        """Store the files that `checkout` does not ignore, and return the snapshot's id."""
        if not (self._directory / "HEAD").exists():
            self._git("init", "--quiet", "--bare")
        with tempfile.TemporaryDirectory() as directory:
            variables = {"GIT_WORK_TREE": str(checkout), "GIT_INDEX_FILE": f"{directory}/index"}
            self._git("-C", str(checkout), "add", "--all", **variables)
            return self._git("write-tree", **variables).strip()

    def changed_paths(self, old: str, new: str) -> list[str]:
        return self._git("diff-tree", "-r", "-z", "--name-only", "--no-renames", old, new).split("\0")[:-1]

    def text(self, snapshot: str, path: str) -> str:
        """Return a file's text, which is empty if the snapshot lacks the file."""
        exists = self._git("ls-tree", snapshot, "--", path)
        return self._git("cat-file", "blob", f"{snapshot}:{path}") if exists else ""

    def _git(self, *arguments: str, **variables: str) -> str:
        # In a git hook, the other variables would point to the developer's repository.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
        environment |= {"GIT_DIR": str(self._directory), **variables}
        self._directory.mkdir(parents=True, exist_ok=True)
        output = subprocess.check_output(["git", *arguments], env=environment, cwd=self._directory)
        return output.decode(errors="surrogateescape")
