"""Finds the links to the manual in FlyQ's messages, alerts, dashboards, chart and docstrings.

`python -m tests.support.manual.links` stores those of every release in `tests/compat/released_links.txt`.
"""

import functools
import re
import subprocess
from collections import Counter

from tests.support.commands import CHECKOUT

RELEASED_LINKS = CHECKOUT / "tests/compat/released_links.txt"
SHIPPED = ("flyq", "deploy")
LINK = r"(?:docs/)?(?:(?:guides|operations|reference|internals)/[a-z/-]+\.md)|docs/[a-z/-]+\.md"
ANCHOR = r"#[a-z0-9_-]+"
REASON = re.compile(r'^[A-Z_]+ = "([a-z-]+)"', re.MULTILINE)


def links_in(text: str) -> set[str]:
    """Return each link as a path from the repository's root. The dashboard once left out `docs/`."""
    return {"docs/" + link.removeprefix("docs/") for link in re.findall(f"(?:{LINK})(?:{ANCHOR})?", text)}


@functools.cache
def anchors(page: str) -> set[str]:
    """Return the anchors of a page's headings, as GitHub derives them."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", (CHECKOUT / page).read_text())
    titles = [re.sub(r"\]\([^)]*\)", "", title) for title in re.findall(r"(?m)^#+ (.+)$", prose)]
    slugs = Counter(re.sub(r"[^\w -]", "", title.strip().lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{number}" if number else slug for slug, count in slugs.items() for number in range(count)}


def resolves(link: str) -> bool:
    page, _, anchor = link.partition("#")
    return (CHECKOUT / page).is_file() and (not anchor or anchor in anchors(page))


def links_of_commit(commit: str) -> set[str]:
    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout

    codes = REASON.findall(git("show", f"{commit}:flyq/model/reasons.py"))
    written = links_in(git("grep", "-hIF", ".md", commit, "--", *SHIPPED))
    return written | {f"docs/runbook.md#{code}" for code in codes}


if __name__ == "__main__":
    from tests.compat.versions import RELEASES

    links = {link for commit in RELEASES.values() for link in links_of_commit(commit)}
    RELEASED_LINKS.write_text("".join(f"{link}\n" for link in sorted(links)))
