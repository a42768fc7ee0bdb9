"""Each private name of another library that FlyQ uses is listed with its reason, because any release may change it.

The search knows no types. It misses a name that FlyQ also defines, unless that is read from an imported module, so
list such a name yourself.
"""

import ast
import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

ROOT = Path(__file__).parents[2]
PRIVATE = re.compile(r"_\w*[A-Za-z0-9]")
DOCUMENTED = """
    _asdict _field_defaults _fields _make _replace _current_frames _exit _getframe _is_gil_enabled _xoptions
    _enter_task _leave_task _meta _typeshed
"""
"""Public in spite of their spelling: named tuples, `os`, `sys`, asyncio's task API, Django's models, and typeshed."""
REASONS = {
    # The standard library
    "_get_running_loop": "returns None outside a loop, where the public function raises, which is too slow per record",
    "_set_running_loop": "greenlets share a thread, so a switch must change which loop is running",
    "_log_traceback": "only this says whether a task's exception has been retrieved",
    "_max_workers": "an executor has no public size",
    "_is_protocol": "`typing.is_protocol` needs Python 3.13",
    "_SHUTTING_DOWN": "only this says that the interpreter is exiting, when `concurrent.futures` cannot be imported",
    "_handlerList": "`logging` has no public list of the handlers whose locks a thread may hold",
    "_run_exitfuncs": "a worker that must end with `os._exit` still runs the application's exit handlers",
    # aiohttp
    "_cached_build_middleware": "the cache would keep a stopped broker in memory",
    "_match_info": "a live query calls another route's handler with a copy of its request",
    "_messages _request_count": "upgrades and size limits need the parser's state before a handler runs",
    # AnyIO
    "_parent_scope": "a cancel scope does not expose the scopes around it",
    # Django
    "_from_testcase": "only this tells a test's transaction from the application's",
    "_return_value": "a task backend sets its result's value in this way, as Django's own backends do",
    # grpcio-tools
    "_protoc_compiler": "the public function prints the compiler's errors instead of returning them",
    # psycopg
    "_check": "a pool that Django has already created has no public way to change its connection check",
    # PySyncObj, whose version is pinned
    """
    _RAFT_STATE _applyCommand _checkCommandsToApply _isLeader _poller _onMessageReceived _onNodeConnected
    _onNodeDisconnected _onReadonlyNodeConnected _SyncObj__changeCluster _SyncObj__changeClusterIDx
    _SyncObj__doChangeCluster _SyncObj__onMessageReceived _SyncObj__raftCommitIndex _SyncObj__raftCurrentTerm
    _SyncObj__raftElectionDeadline _SyncObj__raftLastApplied _SyncObj__raftLeader _SyncObj__raftMatchIndex
    _SyncObj__raftNextIndex _SyncObj__raftState _SyncObj__sendAppendEntries _SyncObj__serializer
    _SyncObj__setCurrentTerm _SyncObj__votedForNodeId
    """: "FlyQ supplies storage, transport and timers, for which the library has no interface",
    # pytest
    "_must_rewrite": "pytest would rewrite the assertions of all of FlyQ, because it has a plugin",
    # SQLAlchemy
    "_flushing _warn_on_events": "only these say that `publish` is called from an event of a flush",
    "_transaction _new _dirty _deleted": "a session does not expose what the flush in progress has written",
    "_is_autocommit_isolation": "it includes the engine's setting, and needs no query",
    "_Session__binds": "`Session.binds` is public only from SQLAlchemy 2.1",
    # Testcontainers
    "_kwargs": "`with_kwargs` replaces all options, including the user's",
}
LISTED = {name for names in REASONS for name in names.split()}


def defined_names(tree):
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def used_names(tree):
    """Yield each attribute or imported name, and whether it certainly belongs to another library."""
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.Import)]
    modules = {alias.asname or alias.name for node in imports for alias in node.names} - {"flyq"}
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(owner, name):
                yield name, isinstance(owner, ast.Name) and owner.id in modules
            case ast.ImportFrom(module, aliases) if not module.startswith("flyq"):
                yield from ((name, True) for name in (*module.split("."), *(alias.name for alias in aliases)))
            case (
                ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(str(name)), *_])
                | ast.Call(ast.Attribute(_, "__setattr__"), [_, ast.Constant(str(name)), _])
                | ast.Call(ast.Attribute(ast.Call(ast.Name("vars")), "get"), [ast.Constant(str(name)), *_])
                | ast.Subscript(ast.Call(ast.Name("vars")), ast.Constant(str(name)))
            ):
                yield name, False


def test_private_names_of_other_libraries_are_listed():
    trees = {path: ast.parse(path.read_text()) for path in (ROOT / "flyq").rglob("*.py")}
    own = {name for tree in trees.values() for name in defined_names(tree)}
    used, foreign = set(), {}
    for path, tree in trees.items():
        for name, is_foreign in used_names(tree):
            used.add(name)
            if PRIVATE.fullmatch(name) and (is_foreign or name not in own):
                foreign[name] = str(path.relative_to(ROOT))
    assert {name: path for name, path in foreign.items() if name not in {*LISTED, *DOCUMENTED.split()}} == {}
    assert LISTED - used == set()
