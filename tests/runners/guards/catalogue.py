"""Reads `guards.toml`."""

import tomllib
from pathlib import Path

from tests.runners.guards.clauses import Guard

_CATALOGUE = tomllib.loads(Path(__file__).with_name("guards.toml").read_text("utf-8"))

GUARDS = [Guard(path, name) for path, names in _CATALOGUE["guards"].items() for name in names]
EQUIVALENT = {f"{guard}: {change}" for guard, reasons in _CATALOGUE.get("equivalent", {}).items() for change in reasons}
"""The names of the mutants that no test can detect."""
