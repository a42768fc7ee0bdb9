"""FlyQ runs on the lowest dependency versions that pyproject.toml allows."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from flyq.model.errors import RejectedByValidator
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, TIMEOUT, Version
from tests.support.commands import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
TOOLS = ("dev", "docs", "fuzz")
EXTRAS = [line for extra, lines in PROJECT["optional-dependencies"].items() if extra not in TOOLS for line in lines]
SCHEMAS = {
    "a.avsc": '{"type": "record", "name": "A", "fields": [{"name": "id", "type": "int"}]}',
    "a.proto": 'syntax = "proto3"; import "google/type/date.proto"; message A { int64 id = 1; }',
    "a.json": '{"required": ["id"]}',
}

pytestmark = [
    pytest.mark.privileged,
    pytest.mark.skipif(
        os.environ.get("FLYQ_TEST_PRIVILEGED") != "1", reason="downloads packages; needs FLYQ_TEST_PRIVILEGED=1"
    ),
    pytest.mark.interpreted,
]


def install_lowest(version: Version, requirements: list[str]) -> None:
    pins = []
    for requirement in map(Requirement, requirements):
        [lowest] = [bound.version for bound in requirement.specifier if bound.operator in (">=", "==")]
        if requirement.marker is None or requirement.marker.evaluate():
            pins.append(f"{requirement.name}=={lowest}")
    pip = [sys.executable, "-m", "pip", "--python", version.python, "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", *pins], check=True, timeout=600)


@pytest.mark.heavy
async def test_lowest_versions(tmp_path: Path) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    lowest = Version(CURRENT.root, str(tmp_path / "venv/bin/python"))
    install_lowest(lowest, PROJECT["dependencies"])
    await check_standalone(lowest, tmp_path / "standalone")
    install_lowest(lowest, EXTRAS)
    await check_cluster(lowest, tmp_path / "cluster")
    await check_schema(lowest, tmp_path / "schema")


async def check_standalone(version: Version, directory: Path) -> None:
    assert "flyq serve" in await version.run("command_names")
    async with deploy(version, directory, "standalone") as cluster:
        node = cluster.nodes[1]
        await version.run("application", "populate", directory)
        before = await version.run("application", "dump", directory)
        await node.kill()
        config = node.directory / "flyq.toml"
        config.write_text(config.read_text() + "[limits]\nhello_timeout_ms = 2000\n")
        await start(version, node)
        idle, writer = await asyncio.open_connection(node.host, node.port)
        try:
            assert await CURRENT.run("application", "dump", directory) == before
            await version.run("flyq", "produce", "empty", "value", "-b", node.address)
            assert await version.run("flyq", "consume", "empty", "-o", "start", "-e", "-b", node.address) == "value\n"
            assert "orders" in await version.run("flyq", "admin", "topics", "list", "-b", node.address)
            for path in ("/metrics", "/ui/", "/v1/topics"):
                assert (await node.get(path, TIMEOUT))[0] == 200
            assert await asyncio.wait_for(idle.read(), 30) == b""
        finally:
            writer.close()
        await cluster.stop()


async def check_cluster(version: Version, directory: Path) -> None:
    async with deploy(version, directory, "cluster") as cluster:
        for action in ("populate", "dump", "resume"):
            await version.run("application", action, directory)
        await cluster.stop()


async def check_schema(version: Version, directory: Path) -> None:
    async with deploy(version, directory, "standalone") as cluster:
        node = cluster.nodes[1]
        await node.stop()
        (node.directory / "order.json").write_text('{"required": ["id"]}')
        config = node.directory / "flyq.toml"
        config.write_text(config.read_text() + '[validation]\nfolder = "."\n')
        await start(version, node)
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"configs": {"validators": "json-schema:order"}}})
        async with client.producer() as producer:
            await producer.send_and_wait("orders", b'{"id": 1}')
            with pytest.raises(RejectedByValidator, match="required"):
                await producer.send_and_wait("orders", b"{}")
        for name, text in SCHEMAS.items():
            (directory / name).write_text(text)
            await client.admin.create_topics([name])
            for arguments in (
                ("admin", "schemas", "register", f"{name}-value", directory / name),
                ("produce", name, "--value-codec", "schema", '{"id": 1}'),
            ):
                await version.run("flyq", *arguments, "-b", node.address)
            assert await version.run("flyq", "consume", name, "-o", "start", "-e", "-b", node.address) == '{"id":1}\n'
        await cluster.stop()
