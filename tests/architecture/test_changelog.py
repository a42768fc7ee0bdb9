"""Each release has its upgrade notes, and is not credited with a later fix."""

import re

import pytest

from tests.compat.versions import RELEASES
from tests.support.commands import ROOT

ENTRIES = {
    "0.1.0": 0,
    "0.2.0": 65,
    "0.3.0": 94,
    "0.4.0": 81,
    "0.5.0": 59,
    "0.6.0": 57,
    "0.7.0": 45,
    "0.8.0": 64,
    "0.9.0": 57,
}
"""The list items of each released section. Add a release's count when it is made, and never raise it."""
SECTIONS = dict(
    section.split("\n", 1) for section in re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)[1:]
)


def test_a_released_section_gains_no_entry() -> None:
    counts = {release: len(re.findall(r"^ *- ", text, re.MULTILINE)) for release, text in SECTIONS.items()}
    counts.pop("Unreleased", None)
    assert list(ENTRIES) == list(RELEASES)
    assert counts == ENTRIES, "new entries belong under Unreleased"


@pytest.mark.parametrize("release", list(SECTIONS)[:-1])
def test_each_upgrade_has_its_notes(release: str) -> None:
    """The upgrade guide sends readers to these headings. The first release had nothing to upgrade from."""
    for heading in ("Before you upgrade", "Fixes for lost (or repeated )?data"):
        assert re.search(rf"^### {heading}\n\n[^#]", SECTIONS[release], re.MULTILINE), f"no section {heading!r}"
