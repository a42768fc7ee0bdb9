"""docs/runbook.md has entries for exactly the reasons that FlyQ reports and the alerts that it ships."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from flyq.broker.services import partition_health
from flyq.health import codes
from flyq.health.codes import CODES

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "docs" / "runbook.md").read_text()
ENTRIES = re.findall(r"^### (.+)$", TEXT, re.MULTILINE)
OF_ALERTS = re.findall(r"^### (.+)$", TEXT.partition("\n## Alerts\n")[2], re.MULTILINE)
ALERTS = (ROOT / "deploy" / "prometheus" / "alerts.yml").read_text()
CONSTANTS = {name: value for name, value in vars(reasons).items() if name.isupper() and isinstance(value, str)}


def test_an_entry_for_each_code() -> None:
    assert len(ENTRIES) == len(set(ENTRIES))
    assert set(ENTRIES) - set(OF_ALERTS) == CODES == set(CONSTANTS.values())


def test_alerts_name_their_entries() -> None:
    named = re.findall(r"^ +runbook: docs/runbook\.md#(.+)$", ALERTS, re.MULTILINE)
    assert len(named) == ALERTS.count("- alert: ") > 20
    assert set(OF_ALERTS) <= set(named) <= {*ENTRIES, "{{ $labels.code }}"}


@pytest.mark.parametrize("code", ENTRIES)
def test_entries_have_content(code: str) -> None:
    entry = re.split(r"^#+ ", TEXT.partition(f"\n### {code}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]
    assert len(entry.split()) > 15, f"{code} says nothing"


def used_names() -> set[str]:
    """Constants of `reasons` that the program reads."""
    found: set[str] = set()
    for path in (ROOT / "flyq").rglob("*.py"):
        text = path.read_text()
        if path.name == "reasons.py" or "reasons" not in text:
            continue
        tree = ast.parse(text)
        attributes = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
        imported = {
            alias.name
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom) and node.module == "flyq.health.codes"
            for alias in node.names
        }
        imports_it = any(
            isinstance(node, ast.ImportFrom)
            and node.module == "flyq.model"
            and any(a.name == "reasons" for a in node.names)
            for node in ast.walk(tree)
        )
        found |= imported | (attributes if imports_it else set())
    return found & set(CONSTANTS)


def test_every_code_is_used() -> None:
    assert used_names() == set(CONSTANTS)


def test_every_used_code_is_in_the_table() -> None:
    """Kinds of partitions' problems, and findings, are made of the table's constants: no literal stands in for one."""
    literal = re.compile(r"\b(?:Finding|Reason|ReasonInfo|Problem)\(\s*(?:[A-Z]+,\s*)?f?\"[a-z-]+\"")
    for path in (*(ROOT / "flyq" / "broker").rglob("*.py"), *(ROOT / "flyq" / "cli").glob("*.py")):
        assert not literal.search(path.read_text()), path
    kinds = {value for name, value in vars(partition_health).items() if name.isupper() and isinstance(value, str)}
    assert kinds <= CODES


def test_the_protocol_names_the_kinds() -> None:
    protocol = (ROOT / "docs" / "reference" / "protocol-messages.md").read_text()
    for code in (
        codes.OFFLINE,
        codes.LEADERLESS,
        codes.UNDER_MIN_ISR,
        codes.UNDER_REPLICATED,
        codes.FOLLOWER_LAG,
    ):
        assert f"`{code}`" in protocol


def test_link_to_an_entry() -> None:
    file, _, code = codes.runbook(codes.CLOCK).partition("#")
    assert (ROOT / file).is_file()
    assert code in ENTRIES
