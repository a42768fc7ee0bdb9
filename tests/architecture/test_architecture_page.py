"""ARCHITECTURE.md stays short, and it and the packages' docstrings describe the code that exists."""

import ast
import re
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "ARCHITECTURE.md").read_text()


def section(heading):
    return PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def test_the_page_has_at_most_2000_words():
    assert len(PAGE.split()) <= 2000


def test_the_page_names_no_module():
    assert re.findall(r"\S+\.pyx?\b", PAGE) == [], "name modules in the docstring of their package"


def test_the_table_has_every_package_and_the_layers_of_the_broker():
    table = re.findall(r"(?m)^\|([\w ]+)\| (`.+?`) \|", section("Packages"))
    parts = {part.strip(): number for number, (part, _) in enumerate(table) if part.strip()}
    rows = [re.findall(r"\w+", packages) for _, packages in table]
    assert list(parts) == ["Broker", "Client", "Application kit"]
    packages = sorted(path.parent.name for path in ROOT.glob("flyq/*/__init__.py"))
    assert sorted(name for row in rows for name in row) == packages
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract["name"] == "Layers"]
    layers = [re.findall(r"flyq\.(\w+)", layer) for layer in layers]
    assert rows[: parts["Client"]] == layers[layers.index(["app"]) :]


def test_the_table_of_features_names_only_directories_that_exist():
    rows = re.findall(r"(?m)^\|[^|]+\| (`.+`) \| (`.+`) \|$", section("Features"))
    directories = [
        ROOT / top / name
        for row in rows
        for top, cell in zip(("flyq", "tests"), row, strict=True)
        for name in re.findall(r"`(.+?)`", cell)
    ]
    assert directories
    assert [path for path in directories if not path.is_dir()] == []


def missing_names(docstring, package):
    """Return the named files, directories and modules that do not exist. A path starts at `package` or at `flyq/`."""
    paths = re.findall(r"`([\w/]+(?:\.pyx?|/))`", docstring)
    missing = [name for name in paths if not ((ROOT if name.startswith("flyq/") else package) / name).exists()]
    for name in re.findall(r"`(flyq(?:\.[a-z_]+)+)`", docstring):
        path = ROOT.joinpath(*name.split("."))
        if not (path.is_dir() or path.with_suffix(".py").exists()):
            missing.append(name)
    return missing


def test_package_docstrings_name_only_modules_that_exist():
    missing = {
        str(path.relative_to(ROOT)): names
        for path in ROOT.glob("flyq/**/__init__.py")
        if (names := missing_names(ast.get_docstring(ast.parse(path.read_text())), path.parent))
    }
    assert missing == {}


def test_a_missing_module_is_noticed():
    text = "`server.py`, `peer/`, `flyq/errors.py`, `flyq.errors`; `errors.py`, `gone/`, `flyq/gone.py`, `flyq.gone`"
    assert missing_names(text, ROOT / "flyq/net") == ["errors.py", "gone/", "flyq/gone.py", "flyq.gone"]
