"""Builds FlyQ's image by the offline procedure in docs/reference/image.md.

The build uses a directory of wheels and a base image unpacked from Debian's packages.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.commands import CHECKOUT
from tests.support.deployment.docker_engine import DockerEngine
from tests.support.plugins.once import BuildOnce
from tests.support.programs.debian import fetch, fetch_with_dependencies, unpack
from tests.support.storage.memory_directory import new_directory

IMAGE, BASE = "flyq", "debian-with-python"
VERSIONED = "flyq:7.9.0"
"""The same image, for the Testcontainers classes that read the tag as a version of Confluent's."""
_BASE_PACKAGES = (
    "python3-venv", "base-files", "bash", "coreutils", "dash", "diffutils", "dpkg", "grep", "hostname", "libc-bin",
    "sed",
)  # fmt: skip
"""Like the default base image, it has bash and lacks nc."""
_NC_PACKAGES = ("netcat-openbsd", "libbsd0")
_REQUIREMENTS = tuple(CHECKOUT / "deploy" / name for name in ("requirements.txt", "requirements-build.txt"))
_IGNORED = shutil.ignore_patterns("__pycache__")
WHEELS = Path(sys.prefix, "image-wheels")
"""The wheel cache. It is inside the virtual environment, so that `make clean` removes it."""


def provide_image(engine: DockerEngine, build_once: BuildOnce) -> None:
    """Give `engine` the `flyq` image and its base. Only the first engine of a test run builds them."""

    def build(saved: Path) -> None:
        work = new_directory("flyq-image-")
        try:
            fill_wheels(_import_base(engine, work))
            build_image(engine, work / "context")
        finally:
            shutil.rmtree(work)
        engine.docker("save", f"--output={saved}/images.tar", IMAGE, BASE)

    engine.docker("load", f"--input={build_once('image', build)}/images.tar")
    engine.docker("tag", IMAGE, VERSIONED)


def _import_base(engine: DockerEngine, work: Path) -> Path:
    base = work / "base"
    fetch_with_dependencies(work / "packages", _BASE_PACKAGES, standalone=True)
    _register(work / "packages", base)
    unpack(work / "packages", base)
    # Installing the packages would do this. Otherwise every process in a container compiles the standard library.
    library = f"/usr/lib/{(base / 'usr/bin/python3').readlink().name}"
    subprocess.run(["unshare", f"--root={base}", "/usr/bin/python3", "-Im", "compileall", "-q", library], check=True)
    tar = ["tar", "--create", *(f"--exclude=./usr/share/{name}" for name in ("doc", "man", "locale")), "."]
    with subprocess.Popen(tar, cwd=base, stdout=subprocess.PIPE) as packed:
        engine.docker("import", "-", BASE, stdin=packed.stdout)
    return base


def _register(packages: Path, base: Path) -> None:
    """List the packages as installed, so that dpkg in the image finds the dependencies of others."""
    fields = (subprocess.check_output(["dpkg-deb", "--field", path], text=True) for path in packages.glob("*.deb"))
    status = base / "var/lib/dpkg/status"
    status.parent.mkdir(parents=True)
    status.write_text("".join(f"{text}Status: install ok installed\n\n" for text in fields))


def build_image(engine: DockerEngine, context: Path, *options: str, tag: str = IMAGE) -> None:
    """Add the sources to `context` and build it. The engine must have the base image."""
    for name in ("flyq", "deploy", "docs", "tools"):
        shutil.copytree(CHECKOUT / name, context / name, ignore=_IGNORED)
    shutil.copytree(WHEELS, context / "wheels")
    for name in (".dockerignore", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(CHECKOUT / name, context)
    arguments = ["--build-arg", f"BASE={BASE}", "--build-arg", "WHEELS=wheels", "--build-arg", "COMPILE=0"]
    engine.docker("build", "-f", "deploy/Dockerfile", "-t", tag, *arguments, *options, ".", cwd=context)


def fill_wheels(base: Path) -> None:
    """Download the required wheels for the Python version in `base` into `WHEELS`, unless they are cached."""
    with WHEELS.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test run may be building the image too.
        _fill_wheels(base)


def _fill_wheels(base: Path) -> None:
    version = Path(base, "usr/bin/python3").readlink().name.removeprefix("python")
    wanted = "".join([f"# Python {version}, {_NC_PACKAGES}\n", *(path.read_text() for path in _REQUIREMENTS)])
    stamp = WHEELS / "made-of"
    if stamp.exists() and stamp.read_text() == wanted:
        return
    with tempfile.TemporaryDirectory(dir=WHEELS.parent) as directory:
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--python-version", version]
        listed = [part for path in _REQUIREMENTS for part in ("-r", str(path))]
        subprocess.run([*command, "-d", directory, *listed], check=True)
        fetch(Path(directory), "download", *_NC_PACKAGES)  # `build_image` may run in a namespace without a network.
        Path(directory, stamp.name).write_text(wanted)
        shutil.rmtree(WHEELS, ignore_errors=True)
        shutil.copytree(directory, WHEELS)
