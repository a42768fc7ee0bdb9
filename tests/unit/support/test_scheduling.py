"""Which tests share a worker."""

import pytest

from tests.support.plugins.scheduling import ONE_AT_A_TIME, Scheduling


@pytest.mark.parametrize(
    ("test", "scope"),
    [
        ("tests/compat/test_a.py::test_b[cluster-kill-0.10.0]", "0.10.0"),
        ("tests/compat/test_c.py::test_d[0.10.0-standalone]", "0.10.0"),
        ("tests/compat/test_a.py::test_b[current]", "tests/compat/test_a.py"),
        ("tests/unit/test_a.py::test_b[0.10.0]", "tests/unit/test_a.py"),
        ("tests/compat/test_upgrade.py::test_rolling_upgrade_under_load[0.9.0]", ONE_AT_A_TIME[0]),
    ],
)
def test_scopes(test, scope):
    assert object.__new__(Scheduling)._split_scope(test) == scope
