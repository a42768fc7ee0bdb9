"""Run Python on the installed compiled wheel: `python tools/run_compiled.py -m tests.chaos chaos`.

The wheel is built as a release builds it, and reused until the source changes. The command runs in a directory of links
to everything in the repository except the package, so that no process can import the source tree's instead.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import build_cache

ROOT = Path(__file__).resolve().parents[1]
WORK = ROOT / "build/compiled-wheel"
PIP = sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"


def digest(*parts: object) -> str:
    return build_cache.digest(*parts)[:16]


def run(*command: str | Path, **variables: str) -> None:
    if subprocess.run(command, env=os.environ | variables).returncode:
        sys.exit(f"this failed: {shlex.join(map(str, command))}")


def current_wheel() -> Path:
    """Return the compiled wheel of the working tree, building it if necessary."""
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    included = [ROOT / name for name in build["targets"]["wheel"]["only-include"]]
    paths = [path for top in included for path in (top, *top.rglob("*"))]
    package = [path for path in paths if path.suffix not in (".so", ".sources") and "__pycache__" not in path.parts]
    inputs = sorted(filter(Path.is_file, [*package, *ROOT.glob("tools/build_*.py"), ROOT / "pyproject.toml"]))
    flags = [os.environ.get(name) for name in ("CC", "CFLAGS", "LDFLAGS")]
    directory = WORK / "dist" / digest(sys.version, flags, [(path, path.read_bytes()) for path in inputs])
    if not any(directory.glob("*.whl")):
        print("building the compiled wheel, which can take minutes", file=sys.stderr, flush=True)
        shutil.rmtree(directory.parent, ignore_errors=True)
        mode = {"FLYQ_COMPILE": "1", "FLYQ_NO_EXTENSIONS": "", build_cache.VARIABLE: build_cache.default_directory()}
        run(*PIP, "wheel", "--no-deps", "--wheel-dir", directory, ROOT, **mode)
    return next(directory.glob("*.whl"))


def install(wheel: Path, python: str) -> Path:
    """Return a directory whose `.venv` has the wheel, and uses the other packages of this environment."""
    directory = WORK / digest(os.path.realpath(shutil.which(python) or python))
    environment, installed = directory / ".venv", directory / f".venv/{digest(wheel.read_bytes())}"
    if not installed.exists():
        run(python, "-m", "venv", "--clear", "--without-pip", environment)
        run(*PIP, "--python", environment / "bin/python", "install", "--no-index", "--no-deps", "--no-compile", wheel)
        [site] = environment.glob("lib/python3.*/site-packages")
        # The `.pth` files in that directory are not read, so the editable install stays out.
        (site / "shared.pth").write_text(sysconfig.get_path("purelib") + "\n")
        installed.touch()
    for entry in ROOT.iterdir():
        if entry.name != "flyq" and not entry.name.startswith(".") and not (directory / entry.name).is_symlink():
            (directory / entry.name).symlink_to(entry)
    return directory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="another interpreter of the same minor version")
    parser.add_argument("--wheel", type=Path, help="use this wheel instead of building one")
    parser.add_argument("-m", dest="command", nargs=argparse.REMAINDER, help="a module and its arguments")
    options = parser.parse_args()
    WORK.mkdir(parents=True, exist_ok=True)
    with open(WORK / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        directory = install(options.wheel or current_wheel(), options.python)
    os.chdir(directory)
    for name in ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    python = directory / ".venv/bin/python"
    run(python, "-c", "import flyq._build as b; b.COMPILED_CORE or exit('the compiled core is not in use')")
    if options.command:
        os.execv(python, [python, "-m", *options.command])  # noqa: S606


if __name__ == "__main__":
    main()
