"""Rule numbers cited by the code, and source paths named by the docs, refer to something that exists."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
DIRECTORIES = ("flyq", "tests", "bench", "tools", "deploy")
DOCUMENTS = sorted([*ROOT.glob("*.md"), ROOT / "bench/README.md", *(ROOT / "docs").rglob("*.md")])
INTERNALS = sorted((ROOT / "docs" / "internals").glob("*.md"))
SOURCES = sorted(
    path
    for directory in DIRECTORIES
    for path in (ROOT / directory).rglob("*")
    if path.suffix in {".py", ".patch", ".txt", ".sh"} and path != Path(__file__)
)

RULE = r"\b((?:RF|[ABCFILMPQRSV]|U(?![36]2)|[OT](?!0))\d{1,2}[a-z]?)\b"
DEFINITION = rf"^\*\*{RULE}\. "
EXTERNAL_DOCUMENT = r"\b((?:DESIGN|REPLICATION|INTERFACES)\b|RAFT(?:\.md|\s+(?:section\s+|RF)?\d))"
PYTHON_FILE = r"`([\w/*]+\.py)[`:]"
REPOSITORY_PATH = rf"(?<![\w/.-])((?:{'|'.join(DIRECTORIES)})/[a-zA-Z_][\w/.*-]*(?<!\.))"
RUNNABLE_MODULE = r"(?:-m |`(?=tests|bench))((?:flyq|tests|bench|tools)(?:\.\w+)+)"
EXAMPLE_FILES = {"avro_frames.py", "billing.py", "no_cards.py", "shop.py", "test_shop.py"}
"""Files that a guide tells the reader to create."""


def matches(pattern: str, paths: Iterable[Path]) -> Iterator[tuple[str, str]]:
    """Yield each match with the name of its file."""
    for path in paths:
        for match in re.findall(pattern, path.read_text(), re.MULTILINE):
            yield match, str(path.relative_to(ROOT))


@pytest.mark.slow
def test_every_cited_rule_is_defined_exactly_once() -> None:
    definitions = Counter(rule for rule, _ in matches(DEFINITION, INTERNALS))
    cited = dict(matches(RULE, [*INTERNALS, *SOURCES]))
    assert {"S5", "L10", "RF3a"} <= cited.keys()
    wrong = [f"{rule} ({file}): {definitions[rule]}" for rule, file in cited.items() if definitions[rule] != 1]
    assert not wrong, "each rule needs one paragraph in docs/internals that starts like '**S5. Title.**'"


@pytest.mark.slow
def test_nothing_cites_design_documents_outside_the_repository() -> None:
    assert list(matches(EXTERNAL_DOCUMENT, [*SOURCES, *DOCUMENTS])) == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_source_paths_exist(document: Path) -> None:
    text = document.read_text()
    missing = [name for name in re.findall(REPOSITORY_PATH, text) if not any(ROOT.glob(name))]
    # A Python file may be named by the end of its path.
    files = [*SOURCES, Path(__file__)]
    names = sorted(set(re.findall(PYTHON_FILE, text)) - EXAMPLE_FILES)
    missing += [name for name in names if not any(path.match(name) for path in files)]
    for module in re.findall(RUNNABLE_MODULE, text):
        path = ROOT.joinpath(*module.split("."))
        if not (path.is_dir() or path.with_suffix(".py").exists()):
            missing.append(module)
    assert not missing, ", ".join(missing)
