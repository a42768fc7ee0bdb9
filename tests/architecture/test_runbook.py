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
CONSTANTS = {name: value for name, value in vars(codes).items() if isinstance(value, str) and value in CODES}


def test_an_entry_for_each_code() -> None:
    assert len(ENTRIES) == len(set(ENTRIES))
    assert set(ENTRIES) - set(OF_ALERTS) == CODES.keys() == set(CONSTANTS.values())


def test_alerts_name_their_entries() -> None:
    named = re.findall(r"^ +runbook: docs/runbook\.md#(.+)$", ALERTS, re.MULTILINE)
    assert len(named) == ALERTS.count("- alert: ") > 20
    assert set(OF_ALERTS) <= set(named) <= {*ENTRIES, "{{ $labels.code }}"}


@pytest.mark.parametrize("code", ENTRIES)
def test_entries_have_content(code: str) -> None:
    entry = re.split(r"^#+ ", TEXT.partition(f"\n### {code}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]
    assert len(entry.split()) > 15, f"{code} says nothing"


_ALERT_SEVERITIES = {"critical": codes.ERROR, "warning": codes.WARNING, "info": codes.INFO}
_OTHER_SEVERITY = {
    "FlyqTargetDown": "Only the scrape may have failed.",
    "FlyqBrokersMissing": "A cluster tolerates it. The partitions that suffer have critical alerts.",
    "FlyqMetadataLeaderChanges": "There is a controller, which only changes often.",
    "FlyqConnectionsNearLimit": "A client must not make the cluster unhealthy, but an operator has to act.",
    "FlyqDiskLow": "The disk is not full yet, and doctor gives that a warning too.",
    "FlyqOAuthKeysStale": "The broker still has keys.",
    "FlyqGroupWithoutCommits": "The check gives this case the severity info too.",
    "FlyqDeadLettersRemoved": "The check gives an error too, once retention can remove them.",
    "FlyqJobsRemoved": "The check gives an error too, once retention can remove them.",
    "FlyqRecordsExpiring": "A group that is intended to skip records must not fail doctor.",
}
"""The alerts whose severity is not their code's, with the reason."""


def test_an_alert_has_the_severity_of_its_code() -> None:
    differing = set()
    for rule in ALERTS.split("- alert: ")[1:]:
        severity, code = re.search(r"severity: (\w+)", rule)[1], re.search(r"runbook\.md#(.+)", rule)[1]
        if code in CODES and CODES[code].severity != _ALERT_SEVERITIES[severity]:
            differing.add(rule.split()[0])
    assert differing == _OTHER_SEVERITY.keys()


def used_names() -> set[str]:
    """Constants of `codes` that the program reads."""
    found: set[str] = set()
    for path in (ROOT / "flyq").rglob("*.py"):
        text = path.read_text()
        if path.name == "codes.py" or "codes" not in text:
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
            and node.module == "flyq.health"
            and any(a.name == "codes" for a in node.names)
            for node in ast.walk(tree)
        )
        found |= imported | (attributes if imports_it else set())
    return found & set(CONSTANTS)


def test_every_code_is_used() -> None:
    assert used_names() == set(CONSTANTS)


def test_every_used_code_is_in_the_table() -> None:
    """Kinds of partitions' problems, and findings, are made of the table's constants: no literal stands in for one."""
    literal = re.compile(r"\b(?:Finding|Reason|ReasonInfo|Problem)\(\s*(?:[A-Z]+,\s*)?f?\"[a-z-]+\"")
    for path in (*(ROOT / "flyq" / "broker").rglob("*.py"), *(ROOT / "flyq" / "health").rglob("*.py")):
        assert not literal.search(path.read_text()), path
    kinds = {value for name, value in vars(partition_health).items() if name.isupper() and isinstance(value, str)}
    assert kinds <= CODES.keys()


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
