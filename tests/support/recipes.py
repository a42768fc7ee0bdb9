"""Shell recipes from the deployment manual, so that tests run the documented commands."""

from tests.support.commands import ROOT


def recipe(heading: str) -> str:
    """Return the first `sh` block after a heading of docs/operations/deploy.md."""
    section = (ROOT / "docs/operations/deploy.md").read_text().split(f"# {heading}\n")[1]
    return section.split("```sh\n")[1].split("```")[0]
