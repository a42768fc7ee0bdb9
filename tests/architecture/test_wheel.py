"""The wheel builds, installs into a clean environment, and works there."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from flyq.version import __version__
from tests.support.deployment.distributions import build, distributions
from tools import release
from tools.build_accelerator import find_modules

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

ROOT = Path(__file__).parents[2]


def run(*command: str | Path) -> str:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, cwd="/", env=env)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def dist(build_once) -> Path:
    return distributions(build_once)


@pytest.fixture(scope="module")
def installed(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directory of a virtual environment with only the wheel; its dependencies come from this environment."""
    venv = tmp_path_factory.mktemp("clean") / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", venv)
    [wheel] = dist.glob("*.whl")
    run(
        sys.executable,
        "-m",
        "pip",
        "--python",
        venv / "bin" / "python",
        "install",
        "--no-index",
        "--no-deps",
        "--no-compile",
        "-q",
        wheel,
    )
    [site] = venv.glob("lib/python*/site-packages")
    (site / "lent.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return venv


def test_the_wheel_holds_the_package_and_nothing_else(dist: Path) -> None:
    [wheel] = dist.glob("*.whl")
    assert wheel.name.startswith(f"flyq-{__version__}-")
    names = set(zipfile.ZipFile(wheel).namelist())
    in_source = {str(p.relative_to(ROOT)) for p in (ROOT / "flyq").rglob("*") if p.suffix in (".py", ".typed")}
    in_source |= {str(p.relative_to(ROOT)) for p in (ROOT / "flyq/gateway/ui").rglob("*") if p.is_file()}
    assert {name for name in names if name.startswith("flyq/")} >= in_source
    assert "flyq/py.typed" in names
    manual = {f"flyq/{page.relative_to(ROOT)}" for page in (ROOT / "docs").rglob("*.md")}
    assert {name for name in names if name.startswith("flyq/docs/")} == manual
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert {name.split("/")[0] for name in names} == {"flyq", f"flyq-{__version__}.dist-info"}


def accelerator_state(python: str | Path, path: Path | str = "") -> str:
    code = "import sys; sys.path.insert(0, sys.argv[1]); import flyq.sync, flyq.host.accelerator as a"
    return run(python, "-c", f"{code}; print(a.UNAVAILABLE)", path).strip()


def require_compiler() -> None:
    compiler = shutil.which(sysconfig.get_config_var("CC").split()[0])
    if not (compiler and Path(sysconfig.get_path("include"), "Python.h").exists()):
        pytest.skip("needs a C compiler and the Python headers")


def test_the_wheel_has_the_accelerator_where_a_compiler_exists(dist: Path, installed: Path, monkeypatch) -> None:
    require_compiler()
    [wheel] = dist.glob("*.whl")
    assert not wheel.name.endswith("-any.whl")
    compiled = {name.partition(".")[0] for name in zipfile.ZipFile(wheel).namelist() if name.endswith(".so")}
    assert compiled == {str(path.with_suffix("")) for path in find_modules(ROOT)}
    assert accelerator_state(installed / "bin" / "python") == accelerator_state(sys.executable) == "None"
    monkeypatch.setenv("FLYQ_NO_EXTENSIONS", "1")
    assert accelerator_state(installed / "bin" / "python") == "FLYQ_NO_EXTENSIONS is set"


@pytest.mark.extended
def test_a_users_build_has_the_accelerator_without_a_cache(tmp_path: Path) -> None:
    require_compiler()
    build(tmp_path)
    [wheel] = tmp_path.glob("*.whl")
    shutil.unpack_archive(wheel, tmp_path, "zip")
    assert len(list(tmp_path.rglob("*.so"))) == len(find_modules(ROOT))
    assert accelerator_state(sys.executable, tmp_path) == "None"


def test_without_a_compiler_the_wheel_is_pure_python(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("CC", str(tmp_path / "missing"))
    run(sys.executable, "-m", "build", "--no-isolation", "--wheel", "--outdir", tmp_path, ROOT)
    shutil.unpack_archive(tmp_path / f"flyq-{__version__}-py3-none-any.whl", tmp_path, "zip")
    assert not list(tmp_path.rglob("*.so"))
    assert accelerator_state(sys.executable, tmp_path).startswith("it was not built")
    with pytest.raises(AssertionError, match="the accelerator is missing"):
        run("env", f"PYTHONPATH={tmp_path}", sys.executable, ROOT / "tools/check_install.py")


def test_without_a_compiler_a_release_fails(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("CC", str(tmp_path / "missing-compiler"))
    monkeypatch.setenv("FLYQ_REQUIRE_EXTENSIONS", "1")
    with pytest.raises(AssertionError, match="missing-compiler"):
        run(sys.executable, "-m", "build", "--no-isolation", "--wheel", "--outdir", tmp_path, ROOT)
    assert not list(tmp_path.glob("*.whl"))


@pytest.mark.parametrize(
    ("hook", "variables", "message"),
    [
        ("build_wheel", {"CC": "missing-compiler"}, "FLYQ_COMPILE=1 needs|needs a C compiler"),
        ("build_wheel", {"FLYQ_NO_EXTENSIONS": "1"}, "contradict each other"),
        ("build_editable", {}, "cannot make an editable install"),
    ],
)
def test_a_build_that_cannot_compile_the_core_fails(tmp_path: Path, hook: str, variables: dict, message: str) -> None:
    command = [sys.executable, "-c", f"from hatchling import build; build.{hook}({str(tmp_path)!r})"]
    env = os.environ | {"FLYQ_COMPILE": "1", "FLYQ_NO_EXTENSIONS": ""} | variables
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode and re.search(message, done.stderr)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("core", [False, True])
def test_only_a_compiled_build_downloads_mypy(core: bool) -> None:
    code = "from hatchling import build; print(*build.get_requires_for_build_wheel())"
    env = os.environ | {"FLYQ_COMPILE": str(int(core))}
    required = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=env, text=True).split()
    assert (f"mypy=={importlib.metadata.version('mypy')}" in required) == bool(required) == core


def test_the_installed_wheel_runs_the_readme_example(dist: Path, installed: Path) -> None:
    options = ["--pure"] * any(dist.glob("*-any.whl"))
    assert "customer-7" in run(installed / "bin" / "python", ROOT / "tools/check_install.py", *options)


def test_a_release_finds_only_supported_pythons(tmp_path: Path, monkeypatch) -> None:
    in_pyenv = "versions/3.13.1/bin/python3"
    scripts = {"python3.12": "echo 3.12", "python3.13": "exit 127", in_pyenv: "echo 3.13", "old": "echo 3.10"}
    for name, script in scripts.items():
        (file := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{script}\n")
        file.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PYENV_ROOT", str(tmp_path))
    own = {sysconfig.get_python_version(): sys.executable}
    assert release.find_pythons([]) == {"3.12": "python3.12", "3.13": str(tmp_path / in_pyenv)} | own
    assert release.find_pythons(["python3.12"]) == {"3.12": "python3.12"}
    for unusable in ("old", "absent", "python3.13"):
        with pytest.raises(SystemExit, match=f"{unusable} is not CPython"):
            release.find_pythons(["python3.12", unusable])


@pytest.mark.parametrize(
    ("engine", "pythons", "arguments", "expected"),
    [
        (True, ["3.11", "3.12"], [], "--build-arg=DIST=dist ."),
        (True, ["3.11"], [], "."),
        (True, ["3.12"], ["BASE=other"], "--build-arg=BASE=other ."),
        (False, ["3.12"], [], None),
    ],
)
def test_a_release_builds_the_image_if_it_can(
    tmp_path: Path, monkeypatch, engine, pythons, arguments, expected
) -> None:
    (docker := tmp_path / "docker").write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\nexit {int(not engine)}\n')
    docker.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    release.build_image("1.2.3", pythons, arguments)
    calls = (tmp_path / "calls").read_text().splitlines()
    assert [call.split()[0] for call in calls] == (["version", "build", "run", "run"] if engine else ["version"])
    assert not engine or calls[1].endswith(f" -t flyq:1.2.3 {expected}")


def test_the_lists_of_supported_pythons_agree() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    minors = ",".join(version.removeprefix("3.") for version in release.VERSIONS)
    assert project["tool"]["cibuildwheel"]["build"].startswith(f"cp3{{{minors}}}-")
    assert project["project"]["requires-python"] == f">={release.VERSIONS[0]}"


def test_the_source_distribution_can_be_tested(dist: Path) -> None:
    [sdist] = dist.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {
        "README.md",
        "LICENSE",
        "Makefile",
        "pyproject.toml",
        "tests/architecture/test_wheel.py",
        "flyq/__main__.py",
    } <= names


def test_the_installed_command_works(installed: Path) -> None:
    assert run(installed / "bin" / "flyq", "--version") == f"flyq {__version__}\n"
    where = run(installed / "bin" / "python", "-c", "import flyq; print(flyq.__file__)").strip()
    assert Path(where).is_relative_to(installed)
    assert "segment_bytes" in run(installed / "bin" / "flyq", "config", "show")
    assert run(installed / "bin" / "flyq", "template", "flyq.service") == (ROOT / "deploy/flyq.service").read_text()
    code = "from flyq.gateway.assets import _read_manual; print(*_read_manual())"
    assert "operations/slow-broker.md" in run(installed / "bin" / "python", "-c", code).split()


def test_the_package_is_typed_for_its_users(installed: Path, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text("import flyq\nmessage = flyq.Message(b'v', key=b'k')\nreveal_type(message.key)\n")
    python = ("--python-executable", installed / "bin" / "python")
    out = run(sys.executable, "-m", "mypy", "--strict", *python, "--cache-dir", tmp_path / "cache", program)
    assert "bytes | None" in out
