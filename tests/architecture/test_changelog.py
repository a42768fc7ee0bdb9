"""A fix that was made after a release is not credited to that release."""

import re

from tests.compat.versions import RELEASES
from tests.support.commands import ROOT

ENTRIES = {"0.1.0": 0, "0.2.0": 65, "0.3.0": 94, "0.4.0": 81, "0.5.0": 59, "0.6.0": 57}
"""The list items of each released section. Add a release's count when it is made, and never raise it."""


def test_a_released_section_gains_no_entry() -> None:
    sections = re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)[1:]
    counts = {section.partition("\n")[0]: len(re.findall(r"^ *- ", section, re.MULTILINE)) for section in sections}
    counts.pop("Unreleased", None)
    assert list(ENTRIES) == list(RELEASES)
    assert counts == ENTRIES, "new entries belong under Unreleased"
