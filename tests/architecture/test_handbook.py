"""The manual's three books: the handbook stays short, and every page belongs to exactly one book."""

import os
import re
from collections import Counter

import pytest

from tests.support.commands import CHECKOUT

pytestmark = pytest.mark.interpreted

FIRST_PAGE = CHECKOUT / "docs/index.md"
CONTRIBUTORS_BOOK = CHECKOUT / "docs/internals/index.md"
WORD_LIMIT = 30_000


def listed(page, caption=""):
    """The pages that the sidebar shows directly below a page, under the captions that start with `caption`."""
    lists = re.findall(rf"(?m)^<!-- contents:? {caption}.*-->\n\n((?:.+\n)+)", page.read_text())
    paths = re.findall(r"(?m)^[-|] \[[^]]+\]\(([^)#]+\.md)\)", "".join(lists))
    return [CHECKOUT / os.path.normpath(page.parent / path) for path in paths]


def book(page):
    return [page, *(below for child in listed(page) for below in book(child))]


def test_the_handbook_keeps_to_its_word_limit():
    pages = [FIRST_PAGE, *(page for chapter in listed(FIRST_PAGE, "Handbook") for page in book(chapter))]
    assert {"tutorial.md", "groups.md", "backup.md", "upgrades.md"} <= {page.name for page in pages}
    assert f"{WORD_LIMIT:,} words" in FIRST_PAGE.read_text()
    assert sum(len(page.read_text().split()) for page in pages) <= WORD_LIMIT


def test_every_page_is_in_one_book():
    counts = Counter([*book(FIRST_PAGE), *book(CONTRIBUTORS_BOOK)])
    pages = CHECKOUT.glob("docs/**/*.md")
    assert {str(page.relative_to(CHECKOUT)): counts[page] for page in pages if counts[page] != 1} == {}


def test_the_users_navigation_lists_no_internals():
    internals = {*CHECKOUT.glob("docs/internals/**/*.md"), *CHECKOUT.glob("docs/reference/protocol*.md")}
    assert internals <= set(book(CONTRIBUTORS_BOOK)) - set(book(FIRST_PAGE))
