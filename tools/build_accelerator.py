"""Compile the accelerator with Cython: each `.py` file that has a `.pxd` file beside it, and each `.pyx` file.

As a Hatch build hook, this falls back to a pure Python wheel if compilation fails, unless `FLYQ_REQUIRE_EXTENSIONS=1`.
With `FLYQ_COMPILE=1`, it runs `build_core.py` instead. It uses a cache only if `FLYQ_BUILD_CACHE` names one.
As a script, it builds in place and fails on errors, unless `--optional` is given; `--output DIR` writes the modules
below DIR instead.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zlib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "tools"))  # Hatch loads this file by its path

from build_cache import VARIABLE, BuildCache, default_directory, digest, toolchain  # noqa: E402

SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
CHECKSUMS = Path(f"flyq/_accelerator{SUFFIX}.sources")  # read by `flyq/host/checkout.py`
PRIMITIVES = Path("flyq/host/raw.py")  # never compiled: its `.pxd` defines the same names in C
DIRECTIVES = {"auto_pickle": False}


def is_set(variable: str) -> bool:
    return os.environ.get(variable, "") not in ("", "0")


def compile_modules(work: Path, cache: BuildCache, *, quick: bool = False) -> dict[Path, Path]:
    """Build the modules in the empty directory `work`. Returns each file and its path relative to the project root.

    With `quick`, optimize less, unless the cache has the fully optimized module.
    """
    keys, tools = _copy_sources(work), toolchain()
    modules = {source: source.with_suffix(SUFFIX) for source in keys}
    levels = ["-O2", "-O1"] if quick else ["-O2"]
    with contextlib.chdir(work):  # relative paths keep the build directory out of the modules
        missing = {
            source: key
            for source, key in keys.items()
            if not any(cache.restore(digest(key, tools, level), modules[source]) for level in levels)
        }
        if missing:
            _check_compiler()
            _translate(missing, cache)
            _compile_c([source.with_suffix(".c") for source in missing], levels[-1])
        for source, key in missing.items():
            cache.store(digest(key, tools, levels[-1]), modules[source])
    return {work / module: module for module in modules.values()}


def find_modules(root: Path) -> list[Path]:
    """Return the source of each module, relative to `root`."""
    declared = [path.with_suffix(".py") for path in root.glob("flyq/**/*.pxd")]
    paths = {path.relative_to(root) for path in (*root.glob("flyq/**/*.pyx"), *declared) if path.exists()}
    return sorted(paths - {PRIMITIVES})


def find_inputs(root: Path) -> list[Path]:
    """Return every file that Cython reads, relative to `root`."""
    return sorted([*find_modules(root), *(path.relative_to(root) for path in root.glob("flyq/**/*.px[di]"))])


def inputs_of(source: Path, texts: dict[Path, bytes]) -> list[Path]:
    """Return a module's source and the files among `texts` that it cimports or includes, also indirectly."""
    found, waiting = set(), [source, source.with_suffix(".pxd")]
    while waiting:
        if (path := waiting.pop()) in found or path not in texts:
            continue
        found.add(path)
        text = texts[path].decode()
        waiting += [Path(os.path.normpath(path.parent / name)) for name in re.findall(r'(?m)^include "(.+)"', text)]
        for package, names in re.findall(r"(?m)^(?:from (\S+) )?cimport (\([^)]*|.+)", text):
            for name in ("", *re.findall(r"[\w.]+", names)):
                waiting.append(Path(f"{package}.{name}".strip(".").replace(".", "/") + ".pxd"))
    return sorted(found)


def _copy_sources(work: Path) -> dict[Path, str]:
    """Return a hash of the inputs of each module. An edit during the build cannot change the copies."""
    texts = {path: (ROOT / path).read_bytes() for path in find_inputs(ROOT)}
    for path, text in texts.items():
        (work / path).parent.mkdir(parents=True, exist_ok=True)
        (work / path).write_bytes(text)
        for package in path.parents[:-1]:
            (work / package / "__init__.py").touch()
    common = digest(importlib.metadata.version("cython"), Path(__file__).read_bytes())
    return {
        source: digest(common, source, [(path, texts[path]) for path in inputs_of(source, texts)])
        for source in find_modules(work)
    }


def _check_compiler() -> None:
    """Translating takes many seconds, so first find out whether the result can be compiled."""
    probe = Path("probe.c")
    probe.write_text("#include <Python.h>\nPyMODINIT_FUNC PyInit_probe(void) { return NULL; }\n")
    _compile_c([probe], "-O0")


def _translate(keys: dict[Path, str], cache: BuildCache) -> None:
    """Write a C file beside each source. It is the same for every interpreter."""
    from Cython.Build import cythonize

    for source, key in keys.items():
        if not cache.restore(key, source.with_suffix(".c")):
            text, declarations = source.read_bytes(), source.with_suffix(".pxd")
            if declarations.exists():
                source.write_text(with_no_gc(text.decode(), declarations.read_text("utf-8")), "utf-8")
            cythonize(str(source), language_level=3, quiet=True, compiler_directives=DIRECTIVES)
            source.write_bytes(text)
            cache.store(key, source.with_suffix(".c"))


def with_no_gc(source: str, declarations: str) -> str:
    """Copy each `@cython.no_gc` from a `.pxd` file, where Cython ignores it. The line numbers stay the same."""
    names = re.findall(r"@cython\.no_gc\n(?:@.*\n)*cdef class (\w+)", declarations)
    for name in names:
        source, count = re.subn(rf"\n\n\n(?=class {name}\b)", "\n@cython.no_gc\n@cython.cclass\n", source)
        if count != 1:
            raise ValueError(f"class {name} must follow two blank lines, which its decorators replace")
    future = "from __future__ import annotations"
    return source.replace(future, f"{future}; import cython", 1) if names else source


def _compile_c(sources: list[Path], optimization: str) -> None:
    """Write a module beside each C file."""
    from setuptools import Distribution, Extension

    flags = [] if os.name == "nt" or "CFLAGS" in os.environ else [optimization, "-g0"]
    modules = [
        Extension(".".join(source.with_suffix("").parts), [str(source)], extra_compile_args=flags) for source in sources
    ]
    command = Distribution({"ext_modules": modules}).get_command_obj("build_ext")
    command.build_lib, command.build_temp, command.parallel = ".", "temp", os.cpu_count()
    command.ensure_finalized()
    command.run()


def compile_if_possible(work: Path, cache: BuildCache, *, quick: bool = False) -> dict[Path, Path]:
    """Like `compile_modules`, but return no modules if the accelerator is turned off or the C compiler fails."""
    from setuptools.errors import CCompilerError, ExecError, PlatformError

    if is_set("FLYQ_REQUIRE_EXTENSIONS"):
        return compile_modules(work, cache, quick=quick)
    if is_set("FLYQ_NO_EXTENSIONS"):
        return {}
    try:
        return compile_modules(work, cache, quick=quick)
    except (CCompilerError, ExecError, PlatformError, OSError) as error:
        print(f"building FlyQ without its accelerator: {error}", file=sys.stderr)
        return {}


def compile_with_core(work: Path, cache: BuildCache, pinned: list[str]) -> dict[Path, Path]:
    """Like `compile_modules`, but also build the core. Other versions of the `pinned` packages generate other code."""
    if is_set("FLYQ_NO_EXTENSIONS"):
        sys.exit("FLYQ_COMPILE and FLYQ_NO_EXTENSIONS contradict each other; unset one")
    for name, version in (requirement.split("==") for requirement in pinned):
        if [found.version for found in importlib.metadata.distributions(name=name)][:1] != [version]:
            sys.exit(f"FLYQ_COMPILE=1 needs {name}=={version}; install it, or let pip isolate the build")
    output = work / "output"
    command = [sys.executable, ROOT / "tools/build_core.py", "--output", output, "--cache", cache.directory]
    if subprocess.run(command).returncode:
        sys.exit("FlyQ's core was not compiled; to install it interpreted, unset FLYQ_COMPILE")
    # The source is also the build's copy, since the tree may have been edited in the meantime.
    return {path: path.relative_to(output) for path in output.rglob("*") if path.suffix in (".so", ".py")}


def install(modules: dict[Path, Path], root: Path) -> None:
    """Copy built modules below `root`."""
    for built, relative in modules.items():
        target = root / relative
        target.parent.mkdir(parents=True, exist_ok=True)
        # Overwriting a library in place would crash the processes that have loaded it.
        os.replace(shutil.copy(built, f"{target}.new"), target)


def install_in_place(modules: dict[Path, Path], work: Path) -> None:
    """Replace the checkout's extensions with those built in `work`, and record what they were built from."""
    if not modules:
        return
    install(modules, ROOT)
    for path in ROOT.glob(f"flyq/**/*{SUFFIX}"):
        if path.relative_to(ROOT) not in modules.values():
            path.unlink()
    lines = [f"{zlib.crc32((work / path).read_bytes())} {path.as_posix()}\n" for path in find_inputs(work)]
    (work / CHECKSUMS).write_text("".join(lines))
    install({work / CHECKSUMS: CHECKSUMS}, ROOT)


class AcceleratorHook(BuildHookInterface):
    """Add the compiled modules to a wheel, or to the source tree for an editable install."""

    def dependencies(self) -> list[str]:
        return self.config["core-requires"] if is_set("FLYQ_COMPILE") else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if (core := is_set("FLYQ_COMPILE")) and version == "editable":
            sys.exit("FLYQ_COMPILE=1 cannot make an editable install, whose compiled core would hide later edits")
        self._work = tempfile.TemporaryDirectory(prefix="flyq-build-")
        work, cache = Path(self._work.name), BuildCache(default_directory() if VARIABLE in os.environ else "")
        modules = compile_with_core(work, cache, self.dependencies()) if core else compile_if_possible(work, cache)
        if version == "editable":
            install_in_place(modules, work)
        elif modules:
            build_data.update(pure_python=False, infer_tag=True)
            build_data["force_include"].update({str(built): str(relative) for built, relative in modules.items()})

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._work.cleanup()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=lambda text: Path(text).resolve(), metavar="DIR")
    parser.add_argument("--optional", action="store_true")
    parser.add_argument("--quick", action="store_true", help="optimize less; for tests, not for benchmarks")
    options = parser.parse_args()
    build = compile_if_possible if options.optional else compile_modules
    with tempfile.TemporaryDirectory(prefix="flyq-build-") as directory:
        modules = build(Path(directory), BuildCache(default_directory()), quick=options.quick)
        if options.output:
            install(modules, options.output)
        else:
            install_in_place(modules, Path(directory))
