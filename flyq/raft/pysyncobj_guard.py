"""Verify that the installed PySyncObj is the exact version whose internals FlyQ extends (R1, RF17).

Its files are checked against a digest before any of its code is imported.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import importlib.util
import pkgutil
import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType

from flyq.model.errors import UnsupportedLibrary

LIBRARY = "pysyncobj"
VERSION = "0.3.17"
DIGEST = "610ea1af6d5e7f9936e96327ac949bbf000553da093d6b36e6e3cf40b7c616e9"
"""SHA-256 over the name and source of every module, sorted by name."""

_ADVICE = f"install {LIBRARY}=={VERSION}, unmodified, in a dedicated environment and restart"


def library_version() -> str | None:
    """Return the installed version, or None if the library is not installed."""
    try:
        return importlib.metadata.version(LIBRARY)
    except importlib.metadata.PackageNotFoundError:
        return None


def library_digest() -> str:
    """Hash the modules that an import would run. Raises `UnsupportedLibrary` if one is not a source file."""
    digest = hashlib.sha256()
    for name, source in sorted(_sources().items()):
        digest.update(f"{name} {len(source)}\n".encode())
        digest.update(source)
    return digest.hexdigest()


def check_library() -> None:
    """Raise `UnsupportedLibrary` unless the pinned version is installed and unmodified."""
    version = library_version()
    if version is None:
        raise UnsupportedLibrary(f"{LIBRARY} is not installed; {_ADVICE}")
    if version != VERSION:
        raise UnsupportedLibrary(f"{LIBRARY} is version {version}, but FlyQ requires exactly {VERSION}; {_ADVICE}")
    digest = library_digest()
    if digest != DIGEST:
        raise UnsupportedLibrary(
            f"{LIBRARY} reports version {VERSION}, but its files were changed (digest {digest[:16]}, expected "
            f"{DIGEST[:16]}); {_ADVICE}"
        )


def defer_encryption() -> None:
    """Keep PySyncObj from importing `cryptography` (7 MiB) until it is given a password, which FlyQ never does."""
    name = f"{LIBRARY}.encryptor"
    placeholder = ModuleType(name)

    def get_encryptor(password: object) -> object:
        if sys.modules.get(name) is placeholder:
            del sys.modules[name]
        return importlib.import_module(name).getEncryptor(password)

    vars(placeholder).update(HAS_CRYPTO=True, getEncryptor=get_encryptor)
    sys.modules.setdefault(name, placeholder)


def _sources() -> dict[str, bytes]:
    package = importlib.util.find_spec(LIBRARY)
    if package is None or package.submodule_search_locations is None:
        raise UnsupportedLibrary(f"{LIBRARY} cannot be found on the Python module path; {_ADVICE}")
    sources = {"__init__": _source(package.loader, package.origin)}
    for module in pkgutil.iter_modules(package.submodule_search_locations):
        spec = module.module_finder.find_spec(module.name, None)
        sources[module.name] = _source(spec.loader if spec else None, spec.origin if spec else None)
    return sources


def _source(loader: object, origin: str | None) -> bytes:
    if not isinstance(loader, SourceFileLoader) or origin is None:
        raise UnsupportedLibrary(f"{LIBRARY} has a module that is not a source file ({origin}); {_ADVICE}")
    return loader.get_data(origin)
