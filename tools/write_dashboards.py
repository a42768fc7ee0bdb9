"""Writes the dashboards in deploy/grafana: `python tools/write_dashboards.py`."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))

from tools.dashboards import DASHBOARDS, Dashboard, Panel  # noqa: E402

DIRECTORY = ROOT / "deploy" / "grafana" / "dashboards"
COLUMNS = 24
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
OF_CLUSTER = 'cluster=~"$cluster"'


def panels(dashboard: Dashboard) -> Iterable[dict[str, Any]]:
    """In rows: six numbers, three plots or two tables side by side."""
    widths, heights = {"stat": 4, "timeseries": 8, "table": 8}, {"stat": 4, "timeseries": 8, "table": 8}
    where = ",".join([OF_CLUSTER, *(f'{name}=~"${name}"' for name in dashboard.choices)])
    x = y = row = 0
    for number, panel in enumerate(dashboard.panels, 1):
        width, height = widths[panel.kind], heights[panel.kind]
        if x + width > COLUMNS or (x and height != row):
            x, y = 0, y + row
        row = height
        # Over a range, a number would keep showing its last value after the brokers have stopped.
        instant = panel.kind != "timeseries"
        targets = [
            {
                "refId": chr(ord("A") + at),
                "datasource": SOURCE,
                "expr": expression.replace("@", where),
                "legendFormat": legend or "__auto",
                "instant": instant,
                "range": not instant,
                "format": "table" if panel.kind == "table" else "time_series",
            }
            for at, (legend, expression) in enumerate(panel.queries.items())
        ]
        yield {
            "id": number,
            "type": panel.kind,
            "title": panel.title,
            "description": panel.text,
            "datasource": SOURCE,
            "gridPos": {"x": x, "y": y, "w": width, "h": height},
            "targets": targets,
            "fieldConfig": {"defaults": defaults(panel), "overrides": []},
            "options": OPTIONS[panel.kind],
            "transformations": TRANSFORMATIONS if panel.kind == "table" else [],
        }
        x += width


OPTIONS: dict[str, dict[str, Any]] = {
    "stat": {"reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False}, "colorMode": "value"},
    "timeseries": {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True},
        "tooltip": {"mode": "multi", "sort": "desc"},
    },
    "table": {"showHeader": True},
}
TRANSFORMATIONS = [{"id": "organize", "options": {"excludeByName": {"Time": True, "__name__": True, "job": True}}}]


def defaults(panel: Panel) -> dict[str, Any]:
    """Unit and colours."""
    steps: list[dict[str, Any]] = [{"color": "green", "value": None}]
    if panel.bad is not None:
        steps.append({"color": "red", "value": panel.bad})
    found: dict[str, Any] = {"unit": panel.unit, "thresholds": {"mode": "absolute", "steps": steps}}
    if panel.kind == "timeseries":
        found |= {"min": 0, "color": {"mode": "palette-classic"}}
        found["custom"] = {"fillOpacity": 5, "thresholdsStyle": {"mode": "off" if panel.bad is None else "dashed"}}
    return found


def variables(dashboard: Dashboard) -> list[dict[str, Any]]:
    """The data source, the cluster, and the dashboard's own."""
    found: list[dict[str, Any]] = [
        {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "source"}
    ]
    for name, metric in {"cluster": "flyq_build_info", **dashboard.choices}.items():
        values = f"label_values({metric}{'' if name == 'cluster' else '{' + OF_CLUSTER + '}'}, {name})"
        found.append(
            {
                "name": name,
                "type": "query",
                "datasource": SOURCE,
                "definition": values,
                "query": {"query": values, "refId": name},
                "refresh": 2,
                "sort": 1,
                "multi": True,
                "includeAll": True,
                "allValue": ".*",
                "current": {"selected": True, "text": ["All"], "value": ["$__all"]},
            }
        )
    return found


def document(dashboard: Dashboard) -> dict[str, Any]:
    """As Grafana 10 and later read it."""
    return {
        "uid": f"flyq-{dashboard.name}",
        "title": dashboard.title,
        "tags": ["flyq"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "links": [
            {
                "type": "dashboards",
                "title": "FlyQ",
                "tags": ["flyq"],
                "asDropdown": False,
                "keepTime": True,
                "includeVars": True,
            }
        ],
        "templating": {"list": variables(dashboard)},
        "panels": list(panels(dashboard)),
    }


def files() -> dict[Path, str]:
    """Path to text."""
    return {DIRECTORY / f"{one.name}.json": json.dumps(document(one), indent=2) + "\n" for one in DASHBOARDS}


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
