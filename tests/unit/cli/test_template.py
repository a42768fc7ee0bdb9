"""`flyq template` prints the files under deploy/. tests/architecture/test_wheel.py checks an installed wheel."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from flyq.app.config import BrokerSection
from flyq.cli.root import run
from flyq.cli.template import TEMPLATES, read_template
from flyq.program.exit_codes import USAGE
from tests.support.commands import ROOT

DASHBOARDS = sorted(path.name for path in (ROOT / "deploy/grafana/dashboards").iterdir())


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_template_is_printed_unchanged(name: str, capsys) -> None:
    assert run(["template", name]) == 0
    assert capsys.readouterr() == ((ROOT / "deploy" / TEMPLATES[name].path).read_text(), "")


def test_without_a_name_the_templates_are_listed(capsys) -> None:
    assert run(["template"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["NAME", *TEMPLATES]


@pytest.mark.parametrize("name", ["flyq.servic", "Dockerfile", "../pyproject.toml", ""])
def test_an_unknown_name_is_refused_with_the_known_ones(name: str, capsys) -> None:
    assert run(["template", name]) == USAGE
    out, err = capsys.readouterr()
    assert not out and all(known in err for known in TEMPLATES)


@pytest.mark.parametrize(
    ("command", "files", "error"),
    [
        ("install-flyq.sh", ["flyq-1.whl"], "usage:"),
        ("install-flyq.sh --cloud", ["flyq-1.whl"], "usage:"),
        ("install-flyq.sh host", [], "exactly one flyq-*.whl"),
        ("install-flyq.sh host", ["flyq-1.whl", "flyq-2.whl"], "exactly one flyq-*.whl"),
        ("start-broker.sh host", [], "usage:"),
        ("start-broker.sh 2 host", [], "new/2/data is missing"),
        ("start-broker.sh --instance", [], "usage:"),
        ("start-broker.sh --instance host", [], "usage:"),
        ("start-broker.sh 2 host --instance", [], "usage:"),
        ("start-broker.sh --instance 2 host", [], "new/2/data is missing"),
    ],
)
def test_a_script_names_a_mistake_before_it_connects(command: str, files: list[str], error: str, tmp_path) -> None:
    name, *arguments = command.split()
    for file in files:
        (tmp_path / file).touch()
    script = ["/bin/sh", "-c", read_template(name), name, *arguments]
    without_ssh = {"PATH": str(tmp_path)}
    done = subprocess.run(script, cwd=tmp_path, env=without_ssh, capture_output=True, text=True, check=False)
    assert done.returncode == USAGE and error in done.stderr


@pytest.mark.parametrize(("options", "extras"), [([], "[schema]"), (["--cloud"], "[schema,cloud]")])
def test_the_install_script_selects_the_extras(options: list[str], extras: str, tmp_path) -> None:
    (tmp_path / "flyq-1.whl").touch()
    script = "scp() { :; }; ssh() { echo $1; cat; }\n" + read_template("install-flyq.sh")
    sent = subprocess.check_output(["/bin/sh", "-c", script, "install", *options, "host"], cwd=tmp_path, text=True)
    assert sent.startswith("root@host\n") and f'"./flyq-1.whl{extras}"' in sent


def test_the_units_differ_only_in_their_names_and_directories() -> None:
    single, instance = (
        [line for line in read_template(name).splitlines() if not line.startswith("#")]
        for name in ("flyq.service", "flyq@.service")
    )
    own = r"^Description=.*|/etc/flyq|^StateDirectory=flyq"
    assert instance == [re.sub(own, r"\g<0> %i" if "Description" in line else r"\g<0>-%i", line) for line in single]


@pytest.mark.parametrize("file", ["flyq.service", "compose.yaml"])
def test_a_broker_has_time_to_flush_after_both_waits_of_a_stop(file: str) -> None:
    (seconds,) = re.findall(r"(?:TimeoutStopSec=|stop_grace_period: )(\d+)", (ROOT / "deploy" / file).read_text())
    assert int(seconds) >= 2 * BrokerSection().shutdown_timeout_ms / 1000 + 30


@pytest.mark.parametrize("file", DASHBOARDS)
def test_every_dashboard_is_a_template_that_works_with_any_data_source(file: str) -> None:
    dashboard = json.loads(read_template(f"grafana-{file}"))
    variable, *queries = dashboard["templating"]["list"]
    queries += [each for panel in dashboard["panels"] for each in (panel, *panel["targets"])]
    assert {query["datasource"]["uid"] for query in queries} == {"${datasource}"}
    assert (variable["name"], variable["type"], variable["query"]) == ("datasource", "datasource", "prometheus")
    assert "current" not in variable and "id" not in dashboard  # both would refer to another Grafana's objects
