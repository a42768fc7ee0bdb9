"""`flyq template`: print the files for running and monitoring a broker, so that users need no checkout."""

from __future__ import annotations

import os
import sys
from typing import NamedTuple

import click

from flyq.cli.common.file_errors import STANDARD_OUTPUT, naming_file
from flyq.cli.common.output import Column, emit_table
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.limits import MIB
from flyq.program.exit_codes import EXIT_CODES

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


class Template(NamedTuple):
    """`path` is relative to deploy/. The wheel's `only-include` in pyproject.toml must cover it."""

    path: str
    purpose: str


TEMPLATES = {
    "flyq.service": Template("flyq.service", "systemd unit for a broker"),
    "flyq@.service": Template("flyq@.service", "systemd unit for each of several brokers on a machine"),
    "flyq.toml": Template("flyq.toml", "configuration of a standalone broker for local clients"),
    "install-flyq.sh": Template("install-flyq.sh", "installs FlyQ and its unit over SSH"),
    "start-broker.sh": Template("start-broker.sh", "copies and starts a new broker over SSH"),
    "nginx.conf": Template("nginx.conf", "nginx in front of one broker"),
    "prometheus.yml": Template("prometheus/prometheus.yml", "Prometheus configuration for a cluster"),
    "alerts.yml": Template("prometheus/alerts.yml", "Prometheus alert rules"),
    "grafana-cluster.json": Template("grafana/dashboards/cluster.json", "Grafana dashboard of the cluster"),
    "grafana-brokers.json": Template("grafana/dashboards/brokers.json", "Grafana dashboard of brokers"),
    "grafana-topics.json": Template("grafana/dashboards/topics.json", "Grafana dashboard of topics"),
    "grafana-groups.json": Template("grafana/dashboards/groups.json", "Grafana dashboard of consumer groups"),
    "grafana-provider.yml": Template(
        "grafana/provisioning/dashboards/flyq.yml", "makes Grafana load the dashboards from a directory"
    ),
}


@click.command(epilog=EXIT_CODES)
@click.argument("name", type=click.Choice(tuple(TEMPLATES)), required=False, metavar="[NAME]")
def template(name: str | None) -> None:
    """Print a file for systemd, nginx, Prometheus or Grafana, or a broker's configuration or setup script.

    Without NAME, list the files. For example:

    \b
    flyq template flyq.service > /etc/systemd/system/flyq.service
    """
    if name is None:
        rows = [{"name": key, "purpose": known.purpose} for key, known in TEMPLATES.items()]
        emit_table(rows, (Column("NAME", "name"), Column("PURPOSE", "purpose")))
        return
    text = read_template(name)
    with naming_file(STANDARD_OUTPUT):
        sys.stdout.write(text)


def read_template(name: str) -> str:
    fs = OsFileSystem()
    directory = os.path.join(_PACKAGE, "deploy")
    if not fs.is_dir(directory):  # an editable install runs from the source tree, which has it beside the package
        directory = os.path.join(os.path.dirname(_PACKAGE), "deploy")
    return fs.read_bytes(os.path.join(directory, TEMPLATES[name].path), limit=MIB).decode()
