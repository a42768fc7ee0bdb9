"""A fork server for each version of FlyQ, because imports take most of the CPU time of a command or a broker."""

import contextlib
import sys
from collections.abc import Iterator, Mapping
from multiprocessing import forkserver
from pathlib import Path

import pytest

_PACKAGES = ("app", "cli", "client", "kafka", "raft", "sync")
_LIBRARIES = ("aiokafka", "rich.console", "rich.table", "uvloop", "ctypes", "multiprocessing.popen_forkserver")
_servers: dict[Path, forkserver.ForkServer] = {}


def start_server(root: Path, environment: Mapping[str, str]) -> forkserver.ForkServer:
    """Return the server that imports `flyq` from `root`, without waiting for the imports. It ends with this process."""
    if root not in _servers:
        files = sorted(file for name in _PACKAGES for file in (root / "flyq" / name).rglob("[a-z]*.py"))
        modules = [".".join(file.relative_to(root).with_suffix("").parts) for file in files]
        server = _servers[root] = forkserver.ForkServer()
        server.set_forkserver_preload([*modules, *_LIBRARIES])
        with _search_path(root) as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            server.ensure_running()
    return _servers[root]


@contextlib.contextmanager
def forking_from(root: Path, environment: Mapping[str, str]) -> Iterator[None]:
    """Make `WarmProcess` use the server of `root`; `multiprocessing` itself has only one."""
    server = start_server(root, environment)
    with _search_path(root) as patch:
        patch.setattr(forkserver, "connect_to_new_process", server.connect_to_new_process)
        yield


@contextlib.contextmanager
def _search_path(root: Path) -> Iterator[pytest.MonkeyPatch]:
    """`multiprocessing` passes on `sys.path`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [str(root), str(Path(__file__).parent), *sys.path])
        yield patch
