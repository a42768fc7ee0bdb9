"""Compile the modules listed in `flyq/host/compiled_modules.py` with mypyc.

`--output DIR` leaves a copy of the package that runs with DIR on the import path: DIR/flyq has the source, the
accelerator and an extension for each listed module, and one library beside it has their code. Nothing is written to the
source tree's package, where a compiled module would hide later changes to its source.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import importlib.metadata
import importlib.util
import json
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import build_accelerator
from build_cache import BuildCache, default_directory, digest, toolchain

ROOT = Path(__file__).resolve().parents[1]
GROUP = "flyq_core"
SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
LIBRARY = f"{GROUP}__mypyc{SUFFIX}"
# Types decide which checks mypyc generates. It sees those of these packages only, whatever else is installed.
TYPED_PACKAGES = ("msgspec",)
# `make lint` checks the types. Without the other packages' types, its strict settings would report false errors.
MYPY_OPTIONS = [
    "--config-file=",
    "--no-site-packages",
    "--ignore-missing-imports",
    "--follow-imports=silent",
    "--check-untyped-defs",
]


def copy_source(work: Path) -> None:
    """Copy the package and the visible types to `work`, so that an edit during the build cannot mix two versions."""
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.pyd", "*.sources")
    for directory in ("flyq", "types", "runtime"):
        shutil.rmtree(work / directory, ignore_errors=True)
    shutil.copytree(ROOT / "flyq", work / "flyq", ignore=ignored)
    # The cache stays valid although each isolated build has mypyc's headers in another directory.
    shutil.copytree(Path(importlib.util.find_spec("mypyc").origin).with_name("lib-rt"), work / "runtime")
    for name in TYPED_PACKAGES:
        shutil.copytree(Path(importlib.util.find_spec(name).origin).parent, work / "types" / name, ignore=ignored)


def translate(*, check: bool = False) -> list[dict[str, Any]]:
    """Translate the listed modules to C in the current directory. Returns the extensions, the library first."""
    from mypyc.build import include_dir, mypycify

    os.environ["MYPYPATH"] = "types"
    paths = [name.replace(".", "/") + ".py" for name in runpy.run_path("flyq/host/compiled_modules.py")["MODULES"]]
    # mypy's cache is used only with `separate`, which makes slower code.
    grouping = {"separate": [(paths, GROUP)]} if check else {"group_name": GROUP}
    extensions = mypycify([*MYPY_OPTIONS, *paths], multi_file=True, debug_level="0", target_dir="c", **grouping)
    return [
        {
            "name": extension.name,
            "sources": extension.sources,
            # A newer C compiler's warning about generated code must not fail an installation.
            "flags": [flag for flag in extension.extra_compile_args if flag != "-Werror"]
            + sorted(f"-I{directory.replace(include_dir(), 'runtime')}" for directory in extension.include_dirs),
        }
        for extension in extensions
    ]


def translate_or_restore(cache: BuildCache) -> list[dict[str, Any]]:
    inputs = sorted([*Path("flyq").rglob("*.py*"), *Path("types").rglob("*.py*")])
    tools = sys.version, sys.platform, importlib.metadata.version("mypy"), Path(__file__).read_bytes()
    key, archive = digest(tools, [(path, path.read_bytes()) for path in inputs]), Path("c.zip")
    record = Path("c/extensions.json")
    if cache.restore(key, archive):
        shutil.unpack_archive(archive)
    else:
        record.write_text(json.dumps(translate()))
        with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as files:
            for path in (record, *Path("c").rglob("*.[ch]")):
                files.write(path)
        cache.store(key, archive)
    return json.loads(record.read_text())


def c_compiler() -> list[str]:
    """The command that compiles an extension's C file. Exits if it does not work, since translating takes long."""
    command = [
        *shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC")),
        *[
            "-fPIC",
            "-fwrapv",
            "-fno-plt",
            "-fvisibility=hidden",
            "-DNDEBUG",
            "-w",
            f"-I{sysconfig.get_path('include')}",
        ],
        *shlex.split(os.environ.get("CFLAGS", "")),
    ]
    try:
        subprocess.run([*command, "-fsyntax-only", "-xc", "-"], input=b"#include <Python.h>\n", check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"compiling FlyQ's core needs a C compiler and the Python headers: {error}")
    return command


def compile_extensions(extensions: list[dict[str, Any]], compiler: list[str], level: str, cache: BuildCache) -> None:
    """Compile and link the extensions into the copy of the package."""
    tools = digest(toolchain(), importlib.metadata.version("mypy"), Path(__file__).read_bytes())
    headers = digest([path.read_bytes() for path in sorted(Path("c").rglob("*.h"))])

    def compile_file(source: str, extension: dict[str, Any]) -> Path:
        arguments = [*extension["flags"], f"-O{level}", "-c", source]
        included = headers if extension is extensions[0] else None
        key = digest(tools, arguments, included, Path(source).read_bytes())
        target = Path("objects", f"{key}.o")
        if not cache.restore(key, target):
            subprocess.run([*compiler, *arguments, "-o", target], check=True)
            cache.store(key, target)
        return target

    def link(extension: dict[str, Any]) -> None:
        files = [built[source] for source in extension["sources"]]
        shared = ["-bundle", "-undefined", "dynamic_lookup"] if sys.platform == "darwin" else ["-shared"]
        target = extension["name"].replace(".", "/") + SUFFIX
        flags = shlex.split(os.environ.get("LDFLAGS", ""))
        subprocess.run([*compiler, *shared, *flags, *files, "-o", target], check=True)

    owners = {source: extension for extension in extensions for source in extension["sources"]}
    largest_first = sorted(owners, key=os.path.getsize, reverse=True)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        built = dict(
            zip(largest_first, pool.map(compile_file, largest_first, map(owners.get, largest_first)), strict=True)
        )
        list(pool.map(link, extensions))


def build(output: Path, cache: BuildCache, level: str) -> None:
    """Build in the current directory, which must be empty."""
    package = output / "flyq"
    if package.exists() and not any(output.glob(f"{GROUP}__mypyc.*")):
        sys.exit(f"{package} exists and is not the output of an earlier build")
    compiler = c_compiler()
    copy_source(Path())
    compile_extensions(translate_or_restore(cache), compiler, level, cache)
    accelerator = build_accelerator.compile_modules(Path("accelerator").absolute(), cache)
    build_accelerator.install(accelerator, Path())
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=output) as staging:  # processes may be running the previous build
        for name in (LIBRARY, "flyq"):
            shutil.move(name, staging)
        if package.exists():
            package.rename(Path(staging, "previous"))
        for name in (LIBRARY, "flyq"):
            os.replace(Path(staging, name), output / name)


def check() -> None:
    """Translate in a directory of the checkout, where mypy keeps its cache."""
    work = ROOT / "build/core-check" / sys.implementation.cache_tag
    work.mkdir(parents=True, exist_ok=True)
    with contextlib.chdir(work), open("lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy_source(work)
        translate(check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--output", type=lambda text: Path(text).resolve(), metavar="DIR")
    action.add_argument("--check", action="store_true", help="only check that the modules translate to C")
    parser.add_argument("--opt", choices=list("0123"), default="2", help="the C compiler's optimization level")
    parser.add_argument("--cache", default=default_directory(), metavar="DIR", help="default: %(default)s")
    options = parser.parse_args()
    if options.check:
        check()
        return
    cache = BuildCache(options.cache and os.path.abspath(options.cache))
    # Relative paths keep the build directory out of the modules.
    with tempfile.TemporaryDirectory(prefix="flyq-build-") as work, contextlib.chdir(work):
        build(options.output, cache, options.opt)


if __name__ == "__main__":
    main()
