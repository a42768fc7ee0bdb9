"""Shell recipes from the deployment manual, so that tests run the documented commands."""

from tests.support.commands import ROOT


def recipe(heading: str, page: str) -> str:
    """Return the first `sh` block after a heading of a page in docs/operations."""
    section = (ROOT / "docs/operations" / page).read_text().split(f"# {heading}\n")[1]
    return section.split("```sh\n")[1].split("```")[0]
