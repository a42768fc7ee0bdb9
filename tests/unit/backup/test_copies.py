"""Which backup a cluster of several brokers continues."""

import pytest

from flyq.backup.copies import Relation, find_match
from flyq.backup.manifest import Manifest
from flyq.model.messages.backup import ClusterMetadata, Lineage

STATES = {
    "running": lambda name: Lineage(name, "here", ["first"]),
    "rebooted": lambda name: Lineage(name, "elsewhere", ["second", "first"]),
    "reverted": lambda name: Lineage(name, "elsewhere", ["second"]),
    "copied": lambda name: Lineage(name, "elsewhere", ["second", "first"], copies=1),
    "new": lambda name: Lineage(f"new {name}", "here", ["other"]),
}


@pytest.mark.parametrize(
    ("brokers", "index", "expected"),
    [
        ("running copied new new", 9, Relation.SAME),
        ("running", 1, Relation.SAME),
        ("reverted rebooted copied", 9, Relation.RESTARTED),
        ("new new new", 9, Relation.UNKNOWN),
        ("", 9, Relation.UNKNOWN),
        ("copied copied new", 9, None),
        ("reverted reverted", 9, None),
        ("rebooted rebooted rebooted", 8, None),
    ],
)
def test_one_original_directory_is_enough(brokers, index, expected):
    backup = Manifest("0" * 16, 0, ClusterMetadata("c"), {}, index=9, lineages=list(map(STATES["running"], "012")))
    match = find_match([STATES[state](str(number)) for number, state in enumerate(brokers.split())], index, [backup])
    assert (match and match.relation) == expected
