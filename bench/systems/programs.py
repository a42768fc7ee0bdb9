"""Download other systems' programs and client libraries into the user's cache directory.

Nothing is installed system-wide or in FlyQ's environment, and no service is started. If something cannot be obtained,
`Unavailable` is raised with the reason.
"""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

_COMPLETE_MARKER = "complete"
_TIMEOUT_SECONDS = 900

POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>flyq.bench</groupId><artifactId>jars</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version>
  </dependency></dependencies>
</project>
"""


class Unavailable(Exception):
    """A program or library is missing and cannot be downloaded."""


def cache_directory() -> Path:
    configured = os.environ.get("FLYQ_BENCH_CACHE")
    return (
        Path(configured)
        if configured
        else Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "flyq-bench"
    )


def need_program(name: str, package: str) -> str:
    """Return the path of an installed program. `package` is the Debian package to suggest if it is missing."""
    path = shutil.which(name)
    if path is None:
        raise Unavailable(f"found no `{name}` on PATH; on Debian, install {package}")
    return path


@functools.cache
def need_python_package(package: str) -> None:
    """Make a package importable in this process. It comes last on `sys.path`, so FlyQ's dependencies take priority."""
    for site_packages in python_environment(package).glob("lib/python*/site-packages"):
        site.addsitedir(str(site_packages))


def python_environment(package: str) -> Path:
    """Return a virtual environment of this interpreter with a package."""

    def fetch(directory: Path) -> None:
        run([sys.executable, "-m", "venv", str(directory)], directory)
        run([str(directory / "bin" / "python"), "-m", "pip", "install", "--quiet", package], directory)

    build = hashlib.sha256(sys.version.encode()).hexdigest()[:8]
    return cached(f"{package}-python{sys.version_info[0]}.{sys.version_info[1]}-{build}", fetch)


def maven_jars(group: str, artifact: str, version: str) -> Path:
    """Return a directory with the jars of an artifact and its dependencies."""

    def fetch(directory: Path) -> None:
        maven = need_program("mvn", "maven")
        (directory / "pom.xml").write_text(POM.format(group=group, artifact=artifact, version=version))
        goal = "dependency:copy-dependencies"
        run([maven, "-q", "-B", goal, "-DincludeScope=runtime", f"-DoutputDirectory={directory}"], directory)

    return cached(f"{artifact}-{version}", fetch)


def built(name: str, sources: Path, command: Sequence[str]) -> Path:
    """Run a build command in a copy of a source directory, unless its result is cached, and return the copy."""
    content = b"".join(path.read_bytes() for path in sorted(sources.rglob("*.*")))

    def fetch(directory: Path) -> None:
        shutil.copytree(sources, directory, dirs_exist_ok=True)
        run(command, directory)

    return cached(f"{name}-{hashlib.sha256(content).hexdigest()[:12]}", fetch)


def cached(name: str, fetch: Callable[[Path], None]) -> Path:
    """Return a cache directory, calling `fetch` to fill it unless an earlier call completed."""
    directory = cache_directory() / name
    if (directory / _COMPLETE_MARKER).exists():
        return directory
    shutil.rmtree(directory, ignore_errors=True)
    try:
        directory.mkdir(parents=True)
        fetch(directory)
        (directory / _COMPLETE_MARKER).touch()
    except (OSError, subprocess.SubprocessError) as error:
        raise Unavailable(f"cannot download {name}: {error}") from None
    return directory


def run(command: Sequence[str], directory: Path, environment: Mapping[str, str] | None = None) -> str:
    """Return a command's output. Raises `Unavailable` if the command fails."""
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=_TIMEOUT_SECONDS
    )
    if result.returncode:
        raise Unavailable(f"`{' '.join(command[:3])}` failed: {(result.stderr or result.stdout).strip()[-500:]}")
    return result.stdout
