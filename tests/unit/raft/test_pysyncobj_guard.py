"""Another PySyncObj, or a changed one, is refused before it runs (R1, RF17)."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from flyq.model.errors import UnsupportedLibrary
from flyq.raft import pysyncobj_guard as guard

INSTALLED = Path(next(iter(importlib.util.find_spec("pysyncobj").submodule_search_locations)))  # type: ignore[union-attr,arg-type]


@pytest.fixture
def library_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the library that is found first."""
    shutil.copytree(INSTALLED, tmp_path / "pysyncobj", ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.syspath_prepend(str(tmp_path))
    for name in [name for name in sys.modules if name.split(".")[0] == "pysyncobj"]:
        monkeypatch.delitem(sys.modules, name)
    return tmp_path / "pysyncobj"


def test_the_installed_library_is_the_right_one() -> None:
    guard.check_library()


def test_an_exact_copy_of_the_library_passes(library_copy: Path) -> None:
    guard.check_library()
    assert importlib.util.find_spec("pysyncobj").origin == str(library_copy / "__init__.py")  # type: ignore[union-attr]


@pytest.mark.parametrize("name", ["__init__.py", "syncobj.py", "transport.py", "version.py"])
def test_a_changed_byte_is_refused_without_running_it(library_copy: Path, name: str) -> None:
    file = library_copy / name
    file.write_text(file.read_text() + "\nraise SystemExit('it ran')\n")
    with pytest.raises(UnsupportedLibrary, match=r"files were changed.*install pysyncobj==0\.3\.17"):
        guard.check_library()


def test_a_module_more_or_less_is_refused(library_copy: Path) -> None:
    (library_copy / "extra.py").write_text("")
    with pytest.raises(UnsupportedLibrary, match="changed"):
        guard.check_library()
    (library_copy / "extra.py").unlink()
    (library_copy / "win_inet_pton.py").unlink()
    with pytest.raises(UnsupportedLibrary, match="changed"):
        guard.check_library()


def test_swapped_modules_are_refused(library_copy: Path) -> None:
    one, other = library_copy / "node.py", library_copy / "journal.py"
    texts = one.read_text(), other.read_text()
    other.write_text(texts[0]), one.write_text(texts[1])
    with pytest.raises(UnsupportedLibrary, match="changed"):
        guard.check_library()


@pytest.mark.parametrize(("version", "words"), [("0.3.15", r"0\.3\.15.*0\.3\.17"), (None, "not installed")])
def test_another_version_is_refused(monkeypatch: pytest.MonkeyPatch, version: str | None, words: str) -> None:
    monkeypatch.setattr(guard, "library_version", lambda: version)
    with pytest.raises(UnsupportedLibrary, match=words):
        guard.check_library()


@pytest.mark.slow
def test_the_check_imports_nothing_of_the_library() -> None:
    code = (
        "import sys; from flyq.raft.pysyncobj_guard import check_library; check_library(); "
        "import flyq.raft.node; sys.exit('pysyncobj' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60, check=False).returncode == 0


@pytest.mark.slow
def test_cryptography_is_imported_only_when_another_user_of_the_library_needs_it() -> None:
    code = (
        "import sys; from flyq.raft.pysyncobj_guard import defer_encryption; defer_encryption(); "
        "from flyq.raft.core.library import syncobj; assert 'cryptography' not in sys.modules; "
        "cipher = syncobj.getEncryptor('password'); assert cipher.decrypt(cipher.encrypt(b'x')) == b'x'"
    )
    subprocess.run([sys.executable, "-c", code], timeout=60, check=True)
