"""Download other systems' programs and client libraries into the user's cache directory.

Nothing is installed system-wide or in FlyQ's environment, and no service is started. If something cannot be obtained,
`Unavailable` is raised with the reason.

Jars come from Maven, and pip installs Python clients into a separate virtual environment. Debian packages and their
missing dependencies are fetched with `apt-get download` and unpacked.
"""

from __future__ import annotations

import functools
import os
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from bench.runner import Unavailable

CLIENTS = ("confluent-kafka", "aiokafka", "nats-py", "rstream", "redis[hiredis]")
_COMPLETE = "complete"
_PATIENCE = 900

POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>flyq.bench</groupId><artifactId>jars</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version>
  </dependency></dependencies>
</project>
"""


def cache_directory() -> Path:
    """FLYQ_BENCH_CACHE, else a folder below the user's own cache."""
    given = os.environ.get("FLYQ_BENCH_CACHE")
    return Path(given) if given else Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "flyq-bench"


def need_program(name: str, package: str) -> str:
    """Its path. Raises `Unavailable` when the machine has none."""
    path = shutil.which(name)
    if path is None:
        raise Unavailable(f"there is no `{name}` here; Debian's package is {package}")
    return path


@functools.cache
def need_clients() -> None:
    """This process can import the clients of all systems. FlyQ's own packages go first: theirs come last on the path,
    and processes that are started do not see them."""
    from flyq.host.process import raise_open_files_limit  # not above: bench-compare runs this on older versions

    raise_open_files_limit()  # 200 clients of librdkafka take more than the usual 1,024

    def fetch(directory: Path) -> None:
        run([sys.executable, "-m", "venv", str(directory)], directory)
        run([str(directory / "bin" / "python"), "-m", "pip", "install", "--quiet", *CLIENTS], directory)

    directory = cached(f"clients-{sys.version_info[0]}.{sys.version_info[1]}", fetch)
    for packages in directory.glob("lib/python*/site-packages"):
        site.addsitedir(str(packages))


def maven_jars(group: str, artifact: str, version: str) -> Path:
    """A folder with the jars of an artifact and of all that it needs."""

    def fetch(directory: Path) -> None:
        maven = need_program("mvn", "maven")
        (directory / "pom.xml").write_text(POM.format(group=group, artifact=artifact, version=version))
        goal = "dependency:copy-dependencies"
        run([maven, "-q", "-B", goal, "-DincludeScope=runtime", f"-DoutputDirectory={directory}"], directory)

    return cached(f"{artifact}-{version}", fetch)


def debian_root(package: str, program: str) -> Path:
    """The folder below which the files of a package lie: / when it is installed (`program` is there)."""
    if Path(program).exists():
        return Path("/")

    def fetch(directory: Path) -> None:
        need_program("apt-get", "apt")
        plan = run(["apt-get", "install", "--simulate", "--no-install-recommends", package], directory)
        names = [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]
        run(["apt-get", "download", *names], directory)
        for archive in sorted(directory.glob("*.deb")):
            run(["dpkg-deb", "-x", str(archive), str(directory)], directory)
            archive.unlink()

    return cached(f"debian-{package}", fetch)


def debian_environment(root: Path) -> dict[str, str]:
    """The environment for programs below `root`: their libraries are there, too."""
    environment = dict(os.environ)
    if root != Path("/"):
        libraries = [str(path) for path in root.glob("usr/lib/*-linux-gnu*")]
        environment["LD_LIBRARY_PATH"] = ":".join([*libraries, environment.get("LD_LIBRARY_PATH", "")]).rstrip(":")
    return environment


def cached(name: str, fetch: Callable[[Path], None]) -> Path:
    """A folder that `fetch` has filled once. One that was left half done is made anew."""
    directory = cache_directory() / name
    if (directory / _COMPLETE).exists():
        return directory
    shutil.rmtree(directory, ignore_errors=True)
    try:
        directory.mkdir(parents=True)
        fetch(directory)
        (directory / _COMPLETE).touch()
    except (OSError, subprocess.SubprocessError) as error:
        raise Unavailable(f"{name} cannot be fetched: {error}") from None
    return directory


def run(command: Sequence[str], directory: Path, environment: Mapping[str, str] | None = None) -> str:
    """Its output. Raises `Unavailable` with what it complained about."""
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False, timeout=_PATIENCE
    )
    if done.returncode:
        raise Unavailable(f"`{' '.join(command[:3])}` failed: {(done.stderr or done.stdout).strip()[-500:]}")
    return done.stdout
