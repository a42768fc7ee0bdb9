"""Temporary directories are removed after use."""

from __future__ import annotations

from pathlib import Path

from flyq.host.temporary import temporary_directory


def test_it_is_removed_with_its_contents() -> None:
    with temporary_directory("flyq-test-") as name:
        directory = Path(name)
        assert directory.name.startswith("flyq-test-") and not [*directory.iterdir()]
        (directory / "data").mkdir()
        (directory / "data" / "file").write_text("x")
    assert not directory.exists()
    with temporary_directory("flyq-test-") as name:
        Path(name).rmdir()  # another caller was first
