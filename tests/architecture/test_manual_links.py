"""Links to the manual lead to a page and a heading."""

import os
import re

import pytest

from tests.support.commands import CHECKOUT
from tests.support.manual.links import SHIPPED, built_page, links_in, resolves

pytestmark = pytest.mark.interpreted

TEXT_FILES = {".py", ".js", ".json", ".yml", ".yaml", ".toml", ".sh", ".txt", ".tpl", ".service", ".html", ""}


def test_the_links_in_messages_alerts_and_docstrings_lead_somewhere():
    paths = [path for name in SHIPPED for path in (CHECKOUT / name).rglob("*") if path.suffix in TEXT_FILES]
    texts = [path.read_text(errors="replace") for path in paths if path.is_file()]
    links = links_in("\n".join(line for text in texts if ".md" in text for line in text.splitlines() if ".md" in line))
    assert len(links) > 50
    assert sorted(link for link in links if not resolves(link)) == []


def test_the_links_between_pages_lead_to_a_heading():
    broken = []
    for page in [*CHECKOUT.glob("*.md"), *CHECKOUT.glob("*/README.md"), *CHECKOUT.glob("docs/**/*.md")]:
        for path, anchor in re.findall(r"\]\(([^)#:]*\.md|)#([^)]+)\)", built_page(str(page.relative_to(CHECKOUT)))):
            target = os.path.relpath(page.parent / path if path else page, CHECKOUT)
            if not resolves(f"{target}#{anchor}"):
                broken.append(f"{page.relative_to(CHECKOUT)}: {path}#{anchor}")
    assert broken == []


@pytest.mark.parametrize("link", ["docs/no-such-page.md", "docs/runbook.md#no-such-entry"])
def test_a_broken_link_is_noticed(link):
    assert links_in(f"See {link}.") == {link}
    assert not resolves(link)
