"""Finds the links to the manual in FlyQ's messages, alerts, dashboards, chart and docstrings."""

import functools
import re
from collections import Counter

from tests.support.commands import CHECKOUT
from tools.built_pages import built

SHIPPED = ("flyq", "deploy")
LINK = r"(?:docs/)?(?:(?:guides|operations|reference|internals)/[a-z/-]+\.md)|docs/[a-z/-]+\.md"
ANCHOR = r"#[a-z0-9_-]+"


def links_in(text: str) -> set[str]:
    """Return each link as a path from the repository's root. A link may omit `docs/`."""
    return {"docs/" + link.removeprefix("docs/") for link in re.findall(f"(?:{LINK})(?:{ANCHOR})?", text)}


@functools.cache
def built_page(page: str) -> str:
    """Return a page with the text that `make docs` adds to it."""
    return built(page, (CHECKOUT / page).read_text())


@functools.cache
def anchors(page: str) -> set[str]:
    """Return the anchors of a page's headings, as GitHub derives them."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", built_page(page))
    titles = [re.sub(r"\]\([^)]*\)", "", title) for title in re.findall(r"(?m)^#+ (.+)$", prose)]
    slugs = Counter(re.sub(r"[^\w -]", "", title.strip().lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{number}" if number else slug for slug, count in slugs.items() for number in range(count)}


def resolves(link: str) -> bool:
    page, _, anchor = link.partition("#")
    return (CHECKOUT / page).is_file() and (not anchor or anchor in anchors(page))
