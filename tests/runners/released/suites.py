"""The test files that concern the interfaces of applications."""

from __future__ import annotations

import re

PATHS = ("tests/integration", "tests/conformance/handlers", "tests/unit/outbox", "tests/architecture/test_types.py")
"""The manual's examples are run by tests in `tests/integration`, and type-checked by `test_types.py`."""
_OPERATIONS = re.compile(
    r"tests/integration/("
    r"(backup|bench|cluster|privileged|raft|replica|security|support)/"
    r"|broker/(?!test_http|$)"
    r"|cli/test_kubernetes"
    r")"
)
"""The broker's own mechanisms, its operation and its speed. They take most of the time, and run only if named."""


def runs_by_default(file: str) -> bool:
    return not _OPERATIONS.match(file)
