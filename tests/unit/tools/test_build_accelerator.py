"""What the accelerator's build compiles, and that an extension never hides an edit of its source."""

from pathlib import Path

import pytest

from flyq.host.checkout import require_current_build
from tools import build_accelerator
from tools.build_accelerator import SUFFIX


def write(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"# {name}\n")


def test_python_files_with_declarations_are_compiled_except_the_primitives(tmp_path: Path) -> None:
    write(tmp_path, "flyq/a.py", "flyq/a.pxd", "flyq/b.py", "flyq/_c.pxd", "flyq/_d.pyx")
    write(tmp_path, "flyq/host/raw.py", "flyq/host/raw.pxd")
    assert build_accelerator.find_modules(tmp_path) == [Path("flyq/_d.pyx"), Path("flyq/a.py")]


def test_a_module_depends_only_on_the_declarations_that_it_reaches() -> None:
    reached = {
        "flyq/a.py": b"from flyq import unused\n",
        "flyq/a.pxd": b"cimport cython\nfrom flyq.x cimport (\n    b,\n)\n",
        "flyq/x/b.pxd": b'from flyq.c cimport Name\ninclude "../e.pxi"\n',
        "flyq/c.pxd": b"cimport flyq.d\nfrom flyq cimport a\n",
        "flyq/d.pxd": b"",
        "flyq/e.pxi": b"",
    }
    texts = {Path(name): text for name, text in {**reached, "flyq/unused.pxd": b"", "flyq/c.py": b""}.items()}
    assert build_accelerator.inputs_of(Path("flyq/a.py"), texts) == sorted(map(Path, reached))


def test_a_build_removes_stale_extensions_and_later_edits_are_detected(tmp_path: Path, monkeypatch) -> None:
    root, work, module = tmp_path / "root", tmp_path / "work", Path(f"flyq/a{SUFFIX}")
    write(root, f"flyq/x/removed{SUFFIX}", "flyq/a.other-interpreter.so")
    write(work, "flyq/a.py", "flyq/a.pxd", str(module))
    monkeypatch.setattr(build_accelerator, "ROOT", root)
    build_accelerator.install_in_place({work / module: module}, work)
    assert {path.name for path in root.rglob("*.so")} == {module.name, "a.other-interpreter.so"}
    assert (root / build_accelerator.CHECKSUMS).read_text().split()[1::2] == ["flyq/a.pxd", "flyq/a.py"]
    require_current_build(str(work))
    (work / "flyq/a.py").write_text("# edited\n")
    with pytest.raises(ImportError, match=r"flyq/a\.py has changed"):
        require_current_build(str(work))
