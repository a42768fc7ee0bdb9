"""Takes settings and commands from the guide, so that the checks fail if it is wrong."""

from __future__ import annotations

import re
import shlex
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path

from tests.identity_providers.processes import run
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import ROOT, environment

ISSUER = "https://sso.example/realms/main"
_PAGES = ("docs/guides/oauth.md", "docs/guides/dashboard-sign-on.md")
_BLOCK = re.compile(r"^ *```\w+\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def example(containing: str, replacements: Mapping[str, str] | None = None) -> str:
    """Return the only code block that contains a text, with real values in place of the guide's."""
    blocks = _BLOCK.findall("".join((ROOT / page).read_text() for page in _PAGES))
    [block] = [textwrap.dedent(block) for block in blocks if containing in block]
    if not replacements:
        return block
    return re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], block)


def addresses(cluster: ProcessCluster) -> dict[str, str]:
    """Return the replacements that point an example at a cluster."""
    return {
        "broker-1.example:7171": cluster.nodes[1].address,
        "broker-1.example:9092": cluster.kafka_bootstrap,
        "authority.pem": cluster.access.authority,
    }


def add_to_brokers(cluster: ProcessCluster, section: str) -> None:
    for node in cluster.nodes.values():
        with (node.directory / "flyq.toml").open("a") as file:
            file.write(f"\n{section}")


async def run_as_superuser(cluster: ProcessCluster, commands: str, log: Path) -> None:
    variables = environment(FLYQ_CONFIG=str(cluster.directory / "client.toml"))
    for line in commands.splitlines():
        await run([sys.executable, "-m", *shlex.split(line)], log, variables)
