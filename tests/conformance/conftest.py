"""Keep these tests' temporary files in memory."""

from __future__ import annotations

from tests.support.memory_folder import memory, tmp_path

__all__ = ["memory", "tmp_path"]
