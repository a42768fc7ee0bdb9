"""The client in a PyInstaller build and on free-threaded Python."""

import shutil
import subprocess
import sys
import sysconfig
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from tests.support.commands import CHECKOUT, environment
from tests.support.deployment.distributions import UNOPTIMIZED
from tests.support.programs import conda

OPTIONAL_PACKAGES = ("gevent", "gunicorn", "obstore", "opentelemetry", "pydantic", "setuptools", "sqlalchemy")
INSTALLED = {"PYTHONPATH": "", "FLYQ_NO_EXTENSIONS": ""}
APPLICATION = """
import sys
from concurrent.futures import ThreadPoolExecutor

import flyq

def send(thread):
    for number in range(2000):
        producer.send(topic, [thread, number], key=b"%d" % thread)
    producer.flush()

def handle(record):
    handled.append(record.value)
    if len(handled) == 8000:
        consumer.close()

topic, codec, handled = sys.argv[1], flyq.codecs.json(), []
with flyq.sync.connect(**flyq.connection_settings()) as client:
    client.admin.create_topics({topic: {"num_partitions": 3}})
    with client.producer(value_serializer=codec, compression="zstd") as producer:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(send, range(4)))
    assert sum(len(batch.records) for batch in client.read(topic)) == 8000
    with client.consumer(topic, group_id=topic, auto_offset_reset="earliest", value_deserializer=codec) as consumer:
        consumer.run(handle, concurrency=4)
assert sorted(handled, key=lambda value: value[0]) == [[thread, n] for thread in range(4) for n in range(2000)]
has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
print(f"GIL: {has_gil}, accelerator: {sys.modules['flyq.host.accelerator'].ENABLED}")
"""
_LIST_EXTENSIONS = """
import sys
sys._is_gil_enabled = lambda: False
import flyq
flyq.connect, flyq.sync.connect
print([name for name, module in sys.modules.items() if name.startswith("flyq") and module.__file__.endswith(".so")])
"""


def run(directory, *command, **variables):
    done = subprocess.run(command, cwd=directory, env=environment(**variables), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def install(directory, program, *packages):
    """Return the Python of a new environment, which has FlyQ and the packages. Run it with `INSTALLED`."""
    run(directory, conda.program(program), "-m", "venv", "venv", **INSTALLED)
    python = directory / "venv/bin/python"
    pip = [python, "-m", "pip", "install", "--no-compile"]
    run(directory, *pip, CHECKOUT, *packages, CFLAGS=UNOPTIMIZED, **INSTALLED)
    return python


def has_shared_library():
    """PyInstaller needs it, but conda-forge and Debian package it separately."""
    name = f"libpython{sysconfig.get_config_var('LDVERSION')}.*"
    return any(path.suffix != ".a" for path in Path(sysconfig.get_config_var("LIBDIR")).glob(name))


@pytest.mark.heavy
def test_a_plain_pyinstaller_build(flyq_broker, tmp_path):
    python = sys.executable
    variables = {"FLYQ_BOOTSTRAP_SERVERS": flyq_broker.bootstrap_servers, "FLYQ_NO_EXTENSIONS": ""}
    if not has_shared_library():
        python = install(tmp_path, "python@shared-library", "pyinstaller")
        variables |= INSTALLED
    (tmp_path / "app.py").write_text(APPLICATION)
    # FlyQ imports these only if the application has them, and their analysis takes minutes.
    absent = [f"--exclude-module={name}" for name in OPTIONAL_PACKAGES]
    run(tmp_path, python, "-m", "PyInstaller", *absent, "app.py", PYINSTALLER_CONFIG_DIR=str(tmp_path), **variables)
    expected = run(tmp_path, python, "app.py", "source", **variables)
    assert run(tmp_path, tmp_path / "dist/app/app", "frozen", **variables) == expected
    if expected.endswith("accelerator: True"):
        with pytest.raises(AssertionError, match="bundled with FlyQ's accelerator"):
            run(tmp_path, tmp_path / "dist/app/app", "interpreted", FLYQ_NO_EXTENSIONS="1")


def test_a_bundle_without_the_source_names_the_cause(tmp_path):
    package = tmp_path / "flyq"
    (package / "host").mkdir(parents=True)
    for name in ("__init__.py", "_build.py", "version.py"):
        shutil.copy(CHECKOUT / "flyq" / name, package)
    (package / "host" / f"buffers{EXTENSION_SUFFIXES[0]}").touch()
    with pytest.raises(AssertionError, match=r"cannot run without it \(FLYQ_NO_EXTENSIONS is set\)"):
        run(tmp_path, sys.executable, "-S", "-c", "import flyq", FLYQ_NO_EXTENSIONS="1")


@pytest.mark.slow
def test_no_extension_is_imported_without_the_gil(tmp_path):
    assert run(tmp_path, sys.executable, "-c", _LIST_EXTENSIONS) == "[]"


@pytest.mark.heavy
@pytest.mark.privileged
def test_free_threaded_python(flyq_broker, tmp_path):
    python = install(tmp_path, "python@free-threaded")
    variables = INSTALLED | {"FLYQ_BOOTSTRAP_SERVERS": flyq_broker.bootstrap_servers}
    for setting, has_gil in (("", False), ("0", False), ("1", True)):
        output = run(tmp_path, python, "-c", APPLICATION, f"topic{setting}", PYTHON_GIL=setting, **variables)
        assert output == f"GIL: {has_gil}, accelerator: {has_gil}"
