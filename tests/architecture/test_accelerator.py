"""Each piece of logic is written once. See "The accelerator" in CONTRIBUTING.md."""

import ast
import re
from pathlib import Path

import pytest

from flyq.host import raw
from tools.build_accelerator import PRIMITIVES, find_inputs, find_modules

pytestmark = pytest.mark.interpreted

ROOT = Path(__file__).parents[2]
MAX_CYTHON_LINES = 500

# Only what Python cannot express, by the one module that may import it. The list may only shrink.
CYTHON = {
    "flyq/client/consumer/_shortcut.pyx": "flyq/client/consumer/shortcut.py",
}
REPORTING = {
    "flyq/broker/monitoring/describe_broker.py",
    "flyq/cli/doctor/collector.py",
    "flyq/cli/root.py",
    "flyq/host/__init__.py",
    "flyq/host/accelerator.py",
    "flyq/_build.py",
}
C_PRIMITIVES = {f"flyq/host/{name}.pxd" for name in ("raw", "_crc", "_prefetch", "_siphash")}


def test_cython_source_is_only_what_python_cannot_express() -> None:
    sources = [path for path in find_inputs(ROOT) if path.suffix in (".pyx", ".pxi")]
    assert {str(path) for path in sources} == set(CYTHON)
    assert sum(len((ROOT / path).read_text().splitlines()) for path in sources) <= MAX_CYTHON_LINES


def test_no_logic_depends_on_the_build(modules) -> None:
    switch = re.compile(r"\b(accelerator\.(ENABLED|UNAVAILABLE)|accelerator import|ACCELERATOR_PROBLEM)\b")
    asking = {name for name, module in modules.items() if switch.search(module.text)}
    assert asking == REPORTING | set(CYTHON.values())
    assert not [name for name, module in modules.items() if re.search(r"(?m)^(import|from) cython", module.text)]


def test_no_module_of_flyq_is_imported_by_a_constant_name(modules) -> None:
    """PyInstaller bundles only the modules that an import statement names."""
    assert not [name for name, module in modules.items() if 'import_module("flyq' in module.text]


def test_declarations_have_no_code() -> None:
    declarations = {str(path) for path in find_inputs(ROOT) if path.suffix == ".pxd"} - C_PRIMITIVES
    assert len(declarations) > 10
    for name in declarations:
        assert Path(name).with_suffix(".py") in find_modules(ROOT), f"{name} declares no Python module"
        blocks = re.findall(r"(?m)^[^#\n]*:\s*(?:#.*)?$", (ROOT / name).read_text())
        assert [line for line in blocks if not line.startswith("cdef class ")] == [], name


def test_each_primitive_has_both_meanings_and_is_used(modules) -> None:
    tree = modules[str(PRIMITIVES)].tree
    functions = {node.name for node in tree.body if isinstance(node, ast.FunctionDef) and node.name[0] != "_"}
    in_c = (ROOT / PRIMITIVES).with_suffix(".pxd").read_text()
    assert functions <= set(re.findall(r"(?m)^cdef inline (?:\S+ )?(\w+)\(", in_c))
    used = {name for module in modules.values() for name in re.findall(r"\braw\.(\w+)\(", module.text)}
    assert functions - used == set()
    assert not raw.__file__.endswith(".so")
