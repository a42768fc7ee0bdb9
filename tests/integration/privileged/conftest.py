"""External programs, downloaded once for all tests."""

from __future__ import annotations

import pytest

from tests.support.plugins.once import BuildOnce
from tests.support.programs.prometheus import Programs, programs


@pytest.fixture(scope="session")
def prometheus(build_once: BuildOnce) -> Programs:
    """Prometheus and promtool."""
    return programs(build_once)
