"""The seed of all randomized tests. Set `FLYQ_TEST_SEED` to run them on other inputs."""

from __future__ import annotations

import os

SEED = int(os.environ.get("FLYQ_TEST_SEED") or 0)
FIRST = (SEED + 1) * 100_000
"""The start of a range of consecutive seeds. Different values of `SEED` give disjoint ranges."""
