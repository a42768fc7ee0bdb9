"""Lets a test file fork its Python programs from a process that has already imported their modules.

Importing takes most of a short program's CPU time. A file that starts many, or its `conftest.py`, declares
`forked_python = forking.fixture(*forking.WORKER)`. This replaces only the step of `subprocess.Popen` that creates the
process, so pipes, signals, exit codes and asyncio's subprocesses work as usual. A program starts normally if it has
interpreter options, unusual arguments of `Popen`, other start-up variables than `environment()`, or would inherit other
limits, signal dispositions or namespaces than the first one did.

A forked program cannot show what is imported when, or in which order exit handlers are registered. Tests of these
belong in a file without the fixture, or with `forked_python = forking.disabled`.
"""

import contextlib
import ctypes
import inspect
import marshal
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest

from tests.support import forking_server
from tests.support.commands import ROOT, environment

CLIENT = (
    "flyq.client.api", "flyq.client.group.consumer", "flyq.client.producer.producer", "flyq.sync",
)  # fmt: skip
COMMAND = (*CLIENT, "flyq.cli.root", "uvloop")
WORKER = (*COMMAND, "flyq.cli.worker.command", "flyq.worker.process")
BROKER = (
    *COMMAND, "flyq.cli.dev", "flyq.cli.serve", "flyq.app.broker", "flyq.app.peers", "flyq.kafka.listener",
    "flyq.raft.core.engine", "flyq.security.tls.certificates",
)  # fmt: skip

_SET_CHILD_SUBREAPER = 36
_READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "FLYQ_NO_EXTENSIONS")
_INHERITED = ("Umask", "Uid", "Gid", "SigBlk", "SigIgn", "Cpus_allowed")
_SERVERS = pytest.StashKey[dict]()
_PIPES = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
_ORDINARY = {
    "executable": None, "preexec_fn": None, "close_fds": True, "pass_fds": (), "shell": False, "restore_signals": True,
    "gid": None, "gids": None, "uid": None, "umask": -1, "start_new_session": False, "process_group": -1,
}  # fmt: skip
_execute_child = subprocess.Popen._execute_child


def fixture(*modules):
    """Return a fixture that forks the programs of all tests in a file. Files with the same modules share a server."""

    @pytest.fixture(scope="module", autouse=True)
    def forked_python(pytestconfig):
        servers = pytestconfig.stash.setdefault(_SERVERS, {})
        if modules not in servers:
            servers[modules] = _Server(modules)
            pytestconfig.add_cleanup(servers[modules].close)
        with _forking_from(servers[modules]):
            yield

    return forked_python


@pytest.fixture(scope="module")
def disabled():
    """Overrides the fixture of a `conftest.py`."""


@contextlib.contextmanager
def forks(*modules):
    """Fork programs inside the block."""
    with contextlib.closing(_Server(modules)) as server, _forking_from(server):
        yield


def _forking_from(server):
    """Only Linux can adopt another process's child, so other systems start every program normally."""

    def execute_child(*arguments):
        options = inspect.signature(_execute_child).bind(*arguments).arguments
        if not (sys.platform == "linux" and server.fork(options)):
            _execute_child(*arguments)

    return mock.patch.object(subprocess.Popen, "_execute_child", execute_child)


def _inherited_state():
    """Return what a child of this thread would inherit, besides its variables, directory and descriptors."""
    thread = Path("/proc/thread-self")
    status = [line for line in (thread / "status").read_text().splitlines() if line.startswith(_INHERITED)]
    return status, (thread / "limits").read_text(), [os.readlink(thread / "ns" / name) for name in ("net", "mnt")]


def _start_settings(variables):
    names = [name for name in variables if name.startswith(_READ_AT_START) and name != "PYTHONPATH"]
    return {name: variables[name] for name in names if variables[name]}


def _import_path(arguments, variables, directory):
    """Return the entries that the interpreter would put before the standard library's."""
    script = os.path.realpath(os.path.join(directory, arguments[0]))
    first = {"-m": directory, "-c": ""}.get(arguments[0], os.path.dirname(script))
    given = variables["PYTHONPATH"].split(os.pathsep) if variables.get("PYTHONPATH") else []
    return [first, *dict.fromkeys(os.path.abspath(os.path.join(directory, entry)) for entry in given)]


class _Server:
    """The process that forks. It starts with the first program."""

    def __init__(self, modules):
        self._modules, self._variables = modules, environment()
        self._lock, self._process = threading.RLock(), None

    def fork(self, options):
        """Create the process, given the arguments of `Popen._execute_child`, or return false for a normal start."""
        command = options["args"]
        if not isinstance(command, list | tuple) or len(command) < 2 or os.fspath(command[0]) != sys.executable:
            return False
        arguments = list(map(os.fsdecode, command[1:]))
        given = os.environ if options["env"] is None else options["env"]
        variables = {name: os.fsdecode(value) for name, value in given.items()}
        if (
            (arguments[0].startswith("-") and arguments[0] not in ("-m", "-c"))
            or any(options[name] != value for name, value in _ORDINARY.items())
            or _start_settings(variables) != _start_settings(self._variables)
        ):
            return False
        directory = os.path.realpath(options["cwd"] or os.getcwd())
        path = _import_path(arguments, variables, directory)
        if str(ROOT) not in path[1:]:  # the installed FlyQ may be another one
            return False
        pipes = [options[name] for name in _PIPES]
        streams = [own if pipe == -1 else pipe for own, pipe in enumerate((pipes[0], pipes[3], pipes[5]))]
        with self._lock:
            self._start()
            if _inherited_state() != self._state or any(self._hides_a_module(Path(directory, it)) for it in path):
                return False
            popen = options["self"]
            popen.pid = self._adopt((arguments, variables, directory, path), streams)
        popen._child_created = True
        popen._close_pipe_fds(*pipes)
        return True

    def _start(self):
        if self._process is None:
            self._state = _inherited_state()
            self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, forking_server.__file__, str(theirs.fileno()), *self._modules]
                self._process = subprocess.Popen(command, env=self._variables, pass_fds=[theirs.fileno()])
            self._imported = marshal.loads(self._receive()) | {"sitecustomize"}  # noqa: S302 (from the child)

    def _hides_a_module(self, directory):
        """Whether a normal start could import something else from this directory, such as another release."""
        if directory == ROOT:
            return False
        packages = [path.parent.name for path in directory.glob("*/__init__.py")]
        return not self._imported.isdisjoint([*packages, *map(inspect.getmodulename, directory.glob("*"))])

    def _adopt(self, request, streams):
        """The server forks twice. While this process is a subreaper, it inherits the orphan."""
        prctl = ctypes.CDLL(None).prctl
        prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(self._channel, [marshal.dumps(request)], streams)
            pid = int(self._receive())
            self._receive()
        finally:
            prctl(_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        return pid

    def _receive(self):
        message = self._channel.recv(forking_server.MAX_MESSAGE_BYTES)
        assert message, f"the process that imports {self._modules} has exited"
        return message

    def close(self):
        if self._process is not None:
            self._channel.shutdown(socket.SHUT_RDWR)
            self._channel.close()
            self._process.wait()
