"""Dashboards and alerts use only metrics and labels that exist."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from flyq.cli.exporter import metrics as exporter_names
from flyq.cli.outbox import metrics as outbox
from flyq.model.errors import error_table
from flyq.telemetry.catalogue import METRICS
from flyq.worker import status as worker
from tests.support.programs.prometheus import rules
from tools.dashboards import DASHBOARDS
from tools.write_dashboards import DIRECTORY, files

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
PROMETHEUS = ROOT / "deploy" / "prometheus"
OF_TARGETS = {"cluster", "instance", "job", "le"}
"""Labels that Prometheus and its configuration add."""
KNOWN = {name: {*metric.labels} for name, metric in exporter_names.ALL.items()} | {"up": set()}
KNOWN |= {metric.name: {*metric.labels} for metric in (*outbox.METRICS, *worker.METRICS)}
KNOWN |= {rule["record"]: set() for rule in rules() if "record" in rule}
HISTOGRAMS = [name for name, metric in METRICS.items() if metric.kind == "histogram"]
KNOWN |= {name + end: KNOWN[name] for name in HISTOGRAMS for end in ("_bucket", "_sum", "_count")}


def expressions() -> Iterator[tuple[str, str]]:
    """(where, expression)"""
    for dashboard in DASHBOARDS:
        for panel in dashboard.panels:
            for expression in panel.queries.values():
                yield f"{dashboard.name}: {panel.title}", expression.replace("{@}", "").replace("@,", "")
    for rule in rules():
        yield rule.get("alert") or rule["record"], rule["expr"]


@pytest.mark.parametrize(("where", "expression"), list(expressions()), ids=lambda text: text if len(text) < 60 else "")
def test_names_and_labels_are_known(where: str, expression: str) -> None:
    names = set(re.findall(r"\b(?:\w+:)?(?:flyq|kafka|process)_[\w:]+|\bup\b", expression))
    assert names, where
    assert names <= set(KNOWN), names - set(KNOWN)
    labels = set(re.findall(r"(\w+)\s*(?:=~|!=|=)\s*\"", expression))
    for listed in re.findall(r"\b(?:by|on) \(([^)]*)\)", expression):
        labels |= set(listed.split(", "))
    assert labels <= OF_TARGETS.union(*(KNOWN[name] for name in names)), labels


def test_the_runbook_names_the_codes_that_the_error_alerts_leave_out() -> None:
    entry = (ROOT / "docs" / "runbook.md").read_text().partition("- The alerts leave out")[2].partition("\n- ")[0]
    codes = sorted(code for code, error in error_table().items() if f"`{error.__name__}`" in entry)
    patterns = re.findall(r'error!~"(.+?)"', (PROMETHEUS / "alerts.yml").read_text())
    assert patterns == 2 * ["|".join(map(str, [0, *codes]))]


def test_numbers_show_the_present() -> None:
    """A range query would keep showing the last healthy value through an outage."""
    panels = [panel for text in files().values() for panel in json.loads(text)["panels"] if panel["type"] == "stat"]
    assert {(target["instant"], target["range"]) for panel in panels for target in panel["targets"]} == {(True, False)}


def test_dashboards_are_up_to_date() -> None:
    on_disk = {path: path.read_text() for path in DIRECTORY.glob("*.json")}
    assert on_disk == files(), "run python tools/write_dashboards.py"


def test_nothing_is_counted_twice() -> None:
    """Metrics that both the brokers and the exporter report are taken from the brokers."""
    [pattern] = re.findall(r"regex: (.+)", (PROMETHEUS / "prometheus.yml").read_text())
    own = {metric.name for metrics in exporter_names.SECTIONS.values() for metric in metrics}
    source = (ROOT / "flyq" / "cli" / "exporter" / "metrics.py").read_text()
    both = {name for name in METRICS if f'"{name}"' in source}
    assert len(both) > 10
    assert {name for name in both | own if re.fullmatch(pattern, name)} == both
