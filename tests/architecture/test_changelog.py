"""Each release has its news and its upgrade notes, and is not credited with a later fix."""

import re

import pytest

from tests.compat.versions import RELEASES
from tests.support.commands import ROOT

ENTRIES = {
    "0.1.0": 0,
    "0.2.0": 42,
    "0.3.0": 35,
    "0.4.0": 40,
    "0.5.0": 29,
    "0.6.0": 28,
    "0.7.0": 37,
    "0.8.0": 27,
    "0.9.0": 57,
    "0.10.0": 64,
    "0.11.0": 48,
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


@pytest.mark.parametrize("release", list(SECTIONS)[:-1])
def test_each_release_begins_with_its_news(release: str) -> None:
    assert re.findall(r"^### (.+)", SECTIONS[release], re.MULTILINE)[0] == "New"
