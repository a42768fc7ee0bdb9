"""The guide to schemas works as shown, from the first model to the restore."""

import re
import shlex
import sys

import pytest

from flyq.testing import FlyqBroker
from tests.support.commands import ROOT, environment, stop
from tests.support.manual.console import console_steps, run_step

pytestmark = pytest.mark.heavy

GUIDE = (ROOT / "docs/guides/schema-registry.md").read_text()


def edited(source, block):
    """Return `shop.py` with a field added to the model, or changed."""
    source = re.sub(rf"(?m)^{block.partition(':')[0]}:.*\n", "", source)
    return source.replace("\norders = ", f"{block}\norders = ")


def test_the_guide(path, tmp_path, spawn, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shop = tmp_path / "shop.py"
    with FlyqBroker() as first, FlyqBroker() as second:
        shell = environment(FLYQ_BOOTSTRAP_SERVERS=first.bootstrap_servers, PATH=path, PYTHONDONTWRITEBYTECODE="1")
        guide = GUIDE.replace("localhost:7171", first.bootstrap_servers)
        guide = guide.replace("localhost:7172", second.bootstrap_servers).replace("$ python", f"$ {sys.executable}")
        for kind, block in re.findall(r"(?ms)^```(\w+)\n(.*?)^```", guide):
            if kind == "python":
                shop.write_text(edited(shop.read_text(), block) if block.startswith(" ") else block)
            elif kind == "toml":
                (tmp_path / "schemas.toml").write_text(block)
            elif kind == "sh":
                worker = spawn(*shlex.split(block)[1:], "-b", first.bootstrap_servers)
                first.read_records("orders.failed", 1, timeout=60)
                code, out, _ = stop(worker)
                assert code == 0 and out.decode().splitlines() == re.findall("`(billed .*?)`", guide) * 2
            for command, shown in console_steps(f"```{kind}\n{block}```"):
                output = re.sub(" +\n", "\n", run_step(command, shell, tmp_path))
                assert re.fullmatch(re.escape(shown).replace(re.escape("...\n"), ".*"), output, re.DOTALL), output
