"""The list of slow tests that CI leaves out."""

import pytest

from tests.support.before_release import LIST, is_listed, parse
from tests.support.commands import ROOT

EXAMPLE = "# A comment.\ntests/test_a.py\n    test_one\n\ntests/test_b.py\n    test_two[1.0-*]\n"


@pytest.mark.parametrize(
    ("nodeid", "listed"),
    [
        ("tests/test_a.py::test_one", True),
        ("tests/test_a.py::test_one_more", False),
        ("tests/test_b.py::test_one", False),
        ("tests/test_b.py::test_two[1.0-x]", True),
        ("tests/test_b.py::test_two[100-x]", False),
        ("tests/test_c.py::test_one", False),
    ],
)
def test_a_pattern_matches_whole_names_in_its_file(nodeid, listed):
    assert is_listed(parse(EXAMPLE), nodeid) is listed


def test_every_listed_test_exists():
    for file, patterns in parse(LIST.read_text("utf-8")).items():
        source = (ROOT / file).read_text("utf-8")
        for pattern in patterns:
            assert f"def {pattern.partition('[')[0]}(" in source, f"{file} has no {pattern}"
