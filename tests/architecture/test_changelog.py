"""Each release has its upgrade notes, and is not credited with a later fix."""

import re

import pytest

from flyq.model.releases import OLDEST_RELEASE
from tests.compat.versions import RELEASES
from tests.support.commands import ROOT

ENTRIES = {
    "0.1.0": 0,
    "0.2.0": 12,
    "0.3.0": 10,
    "0.4.0": 14,
    "0.5.0": 7,
    "0.6.0": 13,
    "0.7.0": 15,
    "0.8.0": 14,
    "0.9.0": 7,
    "0.10.0": 7,
    "0.11.0": 48,
    "0.12.0": 31,
}
"""The list items of each released section. Add a release's count when it is made, and never raise it."""
SECTIONS = dict(
    section.split("\n", 1) for section in re.split(r"^## ", (ROOT / "CHANGELOG.md").read_text(), flags=re.MULTILINE)[1:]
)
SUPPORTED = list(SECTIONS)[: list(SECTIONS).index(OLDEST_RELEASE) + 1]
"""Earlier releases keep only their upgrade notes."""


def test_a_released_section_gains_no_entry() -> None:
    counts = {release: len(re.findall(r"^ *- ", text, re.MULTILINE)) for release, text in SECTIONS.items()}
    counts.pop("Unreleased", None)
    assert list(ENTRIES) == list(RELEASES)
    assert counts == ENTRIES, "new entries belong under Unreleased"


@pytest.mark.parametrize("release", list(SECTIONS)[:-1])
def test_each_upgrade_has_its_notes(release: str) -> None:
    """The upgrade guide sends readers to this heading. The first release had nothing to upgrade from."""
    assert re.search(r"^### Before you upgrade\n\n[^#]", SECTIONS[release], re.MULTILINE)


@pytest.mark.parametrize("release", SUPPORTED)
def test_a_supported_release_has_its_news_and_its_fixes_for_lost_data(release: str) -> None:
    assert re.findall(r"^### (.+)", SECTIONS[release], re.MULTILINE)[0] == "New"
    assert re.search(r"^### Fixes for lost data\n\n[^#]", SECTIONS[release], re.MULTILINE)


def test_each_break_has_its_symptom_gain_and_step() -> None:
    newest = next(iter(SECTIONS.values()))
    notes = newest.partition("### Before you upgrade\n")[2].partition("\n### ")[0]
    rows = [line.strip("|").split("|") for line in notes.splitlines() if line.startswith("|")]
    assert rows
    assert [row for row in rows if len(row) != 3 or not all(map(str.strip, row))] == []
