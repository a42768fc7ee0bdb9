"""The container image's dependencies are pinned by version and hash, and match the project's requirements."""

from __future__ import annotations

import re
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.support.commands import ROOT

pytestmark = pytest.mark.interpreted


PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = PROJECT["project"]["optional-dependencies"]
CORE_REQUIRES = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["core-requires"]
HASH = re.compile(r"--hash=sha256:[0-9a-f]{64}")


def pinned(name: str) -> dict[str, str]:
    """Versions by name; each has a hash."""
    text = re.sub(r"^#.*\n", "", (ROOT / "deploy" / name).read_text(), flags=re.MULTILINE)
    found = {}
    for line in text.replace("\\\n", " ").splitlines():
        requirement, *rest = line.split(" --hash=", 1)
        assert rest and HASH.search(line), f"{requirement} has no hash"
        known = Requirement(requirement.strip())
        assert re.fullmatch(r"==[^*]+", str(known.specifier)), f"{requirement} is no single version"
        found[known.name.lower()] = str(known.specifier).removeprefix("==")
    return found


@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        (
            "requirements.txt",
            [*PROJECT["project"]["dependencies"], *EXTRAS["schema"], *EXTRAS["cloud"]],
        ),
        ("requirements-build.txt", [*PROJECT["build-system"]["requires"], *CORE_REQUIRES]),
    ],
)
def test_everything_is_pinned(name: str, wanted: list[str]) -> None:
    versions = pinned(name)
    for requirement in map(Requirement, wanted):
        version = versions.get(requirement.name.lower())
        assert version is not None, f"deploy/{name} lacks {requirement.name}: make it anew, it says how"
        assert requirement.specifier.contains(version), f"deploy/{name} has {requirement.name} {version}"


def test_the_readme_has_the_service_that_the_container_tests_run() -> None:
    [short], [tested] = (
        re.findall(r"```yaml\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
        for page in ("README.md", "docs/guides/containers.md")
    )
    assert [line for line in short.splitlines() if line not in tested] == []
