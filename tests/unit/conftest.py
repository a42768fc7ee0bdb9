"""Give the unit tests an in-memory `tmp_path`."""

from __future__ import annotations

from tests.support.memory_folder import memory, tmp_path

__all__ = ["memory", "tmp_path"]
