"""The lists that divide the tests between `make test` and `make test-slow`."""

import pytest

from tests.support.collection import is_listed, is_wholly_listed

RULES = ("a/", "!a/fast.py", "!a/mixed.py::test_x", "a/mixed.py::test_x[1", "b.py::test_y")


@pytest.mark.parametrize(
    ("test_id", "listed"),
    [
        ("a/other.py::test_x", True),
        ("a/fast.py::test_x", False),
        ("a/mixed.py::test_x[0]", False),
        ("a/mixed.py::test_x[1]", True),
        ("b.py::test_x", False),
        ("b.py::test_y", True),
    ],
)
def test_the_last_matching_rule_applies(test_id, listed):
    assert is_listed(test_id, RULES) == listed


def test_a_file_with_any_fast_test_is_collected():
    files = ["a/other.py", "a/fast.py", "a/mixed.py", "b.py", "c.py"]
    assert [file for file in files if is_wholly_listed(file, RULES)] == ["a/other.py"]
