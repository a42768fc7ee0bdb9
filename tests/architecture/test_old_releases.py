"""The manual describes the current release. Earlier ones belong in the changelog, and in a few lines on upgrades."""

import re

import pytest

from flyq.version import __version__
from tests.compat.signatures import ROOT, user_pages

pytestmark = pytest.mark.interpreted

LINE_LIMIT = 15
# A number such as 0.5 is more often a ratio or a time, so it counts only in the phrases that name a release.
RELEASE = re.compile(
    r"(?<![\d.])0\.(\d+)\.0(?!\.?\d)"
    r"|\b(?:FlyQ|[Rr]eleases?|[Bb]efore|[Aa]fter|[Ss]ince|[Uu]p to) 0\.(\d+)\b(?!\.\d| ?(?:m?s|%|seconds)\b)"
    r"|(?<!Kafka )\b0\.(\d+) (?:or|and) (?:newer|later|older|earlier)"
)


def names_an_earlier_release(line: str) -> bool:
    current = int(__version__.split(".")[1])
    return any(0 < int("".join(groups)) < current for groups in RELEASE.findall(line))


def test_few_lines_of_the_manual_name_an_earlier_release() -> None:
    found = [
        f"{page.relative_to(ROOT)}:{number}"
        for page in user_pages()
        for number, line in enumerate(page.read_text().splitlines(), 1)
        if names_an_earlier_release(line)
    ]
    assert len(found) <= LINE_LIMIT, "\n".join(found)


@pytest.mark.parametrize("line", ["Brokers of 0.11.0.", "FlyQ 0.3 drops it", "Before 0.9, none", "0.9 or later"])
def test_earlier_releases_are_recognized(line: str) -> None:
    assert names_an_earlier_release(line)


@pytest.mark.parametrize("line", [f"flyq {__version__}", "10.1.0.1", "0.0.0.0", "after 0.5 s", "Kafka 0.11 or later"])
def test_other_numbers_are_not_releases(line: str) -> None:
    assert not names_an_earlier_release(line)
