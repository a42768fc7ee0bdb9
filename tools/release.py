"""Build and check the sdist, the wheels, the Helm chart and, with a Docker engine, the image. Nothing is published.

The wheels are built from the sdist. The files replace the previous release in `dist/` only if all their checks pass.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Collection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CHART = ROOT / "deploy/helm/flyq"
VERSIONS = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', (ROOT / "pyproject.toml").read_text("utf-8"))
DOCKERFILE = ROOT / "deploy/Dockerfile"
PIP = "-m", "pip", "--quiet", "--disable-pip-version-check"
PRINT_VERSION = """
import ensurepip, sys, venv
assert sys.implementation.name == "cpython" and not sys.abiflags
print("%d.%d" % sys.version_info[:2])
"""


def run(*command: str | Path, **variables: str) -> None:
    """Run a command without the variables that select another FlyQ or change its build. Exit if it fails."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("FLYQ_", "PYTHONPATH"))}
    if subprocess.run(command, env=env | variables).returncode:
        sys.exit(f"the release failed at: {shlex.join(map(str, command))}")


def version_of(python: str) -> str | None:
    """Return the version of a standard CPython build that can create virtual environments, or None."""
    try:
        return subprocess.run([python, "-c", PRINT_VERSION], capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def find_pythons(given: list[str]) -> dict[str, str]:
    """Return an interpreter for each supported version: the given ones, or else those on PATH and those of pyenv."""
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    installed = [f"python{version}" for version in VERSIONS] + sorted(map(str, pyenv.glob("versions/*/bin/python3")))
    found: dict[str, str] = {}
    for python in given or [sys.executable, *installed]:
        if (version := version_of(python)) in VERSIONS:
            found.setdefault(version, python)
        elif given:
            sys.exit(f"{python} is not CPython {VERSIONS[0]} to {VERSIONS[-1]} with venv and ensurepip")
    if not found:
        sys.exit(f"found no CPython {VERSIONS[0]} to {VERSIONS[-1]}")
    return found


def version_of_sdist(sdist: Path) -> str:
    return sdist.name.removeprefix("flyq-").removesuffix(".tar.gz")


def package_chart(version: str, output: Path) -> Path:
    """Write the chart's archive, in the layout of `helm package`."""
    versions = re.findall(r'^(?:version|appVersion): "?([^"\n]+)', (CHART / "Chart.yaml").read_text(), re.MULTILINE)
    if versions != [version, version]:
        sys.exit(f"set version and appVersion in {CHART}/Chart.yaml to {version}")
    with tarfile.open(path := output / f"flyq-{version}.tgz", "w:gz") as archive:
        for file in sorted(filter(Path.is_file, CHART.rglob("[!.]*"))):
            archive.add(file, file.relative_to(CHART.parent))
    return path


def build_wheel(python: str, sdist: Path, work: Path, *, pure: bool) -> Path:
    """Build a wheel in `work`, install it there without a compiler and check it."""
    programs = work / "venv/bin"
    run(python, "-m", "venv", programs.parent)
    mode = {"FLYQ_NO_EXTENSIONS" if pure else "FLYQ_COMPILE": "1"}
    # The link command of a Python from pyenv or conda would put its directory in the modules' library search path.
    mode["LDSHARED"] = f"{os.environ.get('CC', 'cc')} -shared"
    # pip's cache would return the previous wheel of this sdist, whatever its mode.
    run(programs / "python", *PIP, "wheel", "--no-cache-dir", "--no-deps", "--wheel-dir", work, sdist, **mode)
    [wheel] = work.glob("*.whl")
    if not pure:
        path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])  # for patchelf
        run(sys.executable, "-m", "auditwheel", "repair", "--wheel-dir", work / "repaired", wheel, PATH=path)
        [wheel] = work.glob("repaired/*.whl")
    # Here the cache could supply a dependency that was compiled earlier.
    install = "install", "--no-cache-dir", "--no-compile", wheel
    run(programs / "python", *PIP, *install, PATH=str(programs), CC="false", CXX="false")
    run(programs / "python", ROOT / "tools/check_install.py", "--pure" if pure else "--core")
    return wheel


def build(pythons: dict[str, str], work: Path) -> list[Path]:
    run(sys.executable, "-m", "hatchling", "build", "--target=sdist", f"--directory={work}")
    [sdist] = work.glob("*.tar.gz")
    chart = package_chart(version_of_sdist(sdist), work)
    print("building the pure wheel", flush=True)
    wheels = [build_wheel(sys.executable, sdist, work / "pure", pure=True)]
    for version, python in pythons.items():
        print(f"building the wheel for Python {version} with {python}", flush=True)
        wheels.append(build_wheel(python, sdist, work / version, pure=False))
    run(sys.executable, "-m", "twine", "check", "--strict", sdist, *wheels)
    return [sdist, *wheels, chart]


def has_docker_engine() -> bool:
    try:
        return not subprocess.run(["docker", "version"], capture_output=True, timeout=60).returncode
    except (OSError, subprocess.TimeoutExpired):
        return False


def build_image(version: str, pythons: Collection[str], build_arguments: list[str]) -> None:
    """Build and check the local image `flyq:VERSION`, from the wheel in `dist/` if that suits the image's Python."""
    if not has_docker_engine():
        print("no image was built, because no Docker engine is available")
        return
    [python] = re.findall(r"python:(3\.\d+)-slim", DOCKERFILE.read_text())
    if python in pythons and not any(argument.startswith("BASE=") for argument in build_arguments):
        build_arguments = ["DIST=dist", *build_arguments]
    tag = f"flyq:{version}"
    run("docker", "build", "-f", DOCKERFILE, "-t", tag, *(f"--build-arg={one}" for one in build_arguments), ".")
    listener = "--env=KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://localhost:9092"
    run("docker", "run", "--rm", "--network=none", listener, tag, "serve", "--kafka-environment", "--check-config")
    # The build only warns if it cannot install bash or nc.
    run("docker", "run", "--rm", "--network=none", tag, "bash", "-c", "type nc")
    print(f"the image {tag} is in the Docker engine; to publish it, tag it for your registry and push it")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="*", metavar="PYTHON", help="default: each supported one on PATH or in pyenv")
    parser.add_argument("--build-arg", action="append", default=[], metavar="NAME=VALUE", help="for deploy/Dockerfile")
    options = parser.parse_args()
    if sys.platform != "linux":
        sys.exit("manylinux wheels can only be built on Linux; elsewhere, use cibuildwheel")
    os.chdir(ROOT)
    pythons, dist = find_pythons(options.pythons), Path("dist")
    with tempfile.TemporaryDirectory(prefix="flyq-release-") as work:
        files = build(pythons, Path(work))
        dist.mkdir(exist_ok=True)
        for previous in filter(Path.is_file, dist.glob("flyq-*")):
            previous.unlink()
        for file in files:
            print(shutil.move(file, dist))
    build_image(version_of_sdist(files[0]), pythons, options.build_arg)
    if missing := [version for version in VERSIONS if version not in pythons]:
        print(f"no compiled wheel was built for Python {', '.join(missing)}")


if __name__ == "__main__":
    main()
