"""What a command imports, and how it treats the garbage collector."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import flyq
from tests.support import forking

forked_python = forking.disabled
pytestmark = pytest.mark.slow

ROOT = str(Path(flyq.__file__).parents[1])
RECORD_MODULES = {
    "flyq.client.producer.producer",
    "flyq.client.consumer.consumer",
    "flyq.client.group.consumer",
    "flyq.client.queue.worker",
    "flyq.client.handlers.run",
}
# This exit handler is registered first, so it runs last.
OBSERVER = """
import atexit, gc, json, sys

frozen_at_start = gc.get_freeze_count()

@atexit.register
def report():
    state = {"modules": list(sys.modules), "enabled": gc.isenabled(), "frozen": gc.get_freeze_count() > frozen_at_start}
    with open("state.json", "w") as file:
        json.dump(state, file)
"""
APPLICATION = """
import os

class Cycle:
    def __del__(self, write=os.write):
        write(1, b"finalized")

cycle = Cycle()
cycle.itself = cycle

def decode(data):
    return data.decode()
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    command = [sys.executable, "-m", "flyq", "dev", "--port", "0"]
    env = os.environ | {"PYTHONPATH": ROOT}
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("dev"), env=env, stdout=subprocess.PIPE) as broker:
        try:
            yield broker.stdout.readline().split()[-1].decode()
        finally:
            broker.terminate()
            broker.communicate()


@pytest.fixture
def python(address, tmp_path):
    """Run Python, and return its output and its state at exit."""
    (tmp_path / "sitecustomize.py").write_text(OBSERVER)
    (tmp_path / "application.py").write_text(APPLICATION)
    env = {name: value for name, value in os.environ.items() if name not in ("FORCE_COLOR", "TTY_COMPATIBLE")}
    env |= {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}", "FLYQ_BOOTSTRAP_SERVERS": address}

    def run(*arguments):
        output = subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, env=env, text=True, timeout=60)
        return json.loads((tmp_path / "state.json").read_text()) | {"output": output}

    return run


@pytest.mark.parametrize("resource", ["topics", "groups", "brokers"])
def test_listing_imports_only_the_admin_client(python, resource):
    assert not RECORD_MODULES & set(python("-m", "flyq", "admin", resource, "list")["modules"])


@pytest.mark.parametrize("form", ["json", "table"])
def test_piped_output_does_not_import_rich(python, form):
    assert "rich" not in python("-m", "flyq", "admin", "topics", "list", "--format", form)["modules"]


def test_a_command_collects_while_it_runs_but_not_at_exit(python):
    state = python("-m", "flyq", "admin", "topics", "list")
    assert state["enabled"]
    assert state["frozen"]


def test_decoding_avro_imports_only_what_reads_it_and_skips_the_last_collection(python, address):
    with flyq.sync.connect(address) as client:
        client.admin.create_topics({"numbers": {}})
        with client.producer(value_serializer=flyq.codecs.schema(format="avro", definition='"long"')) as producer:
            producer.send("numbers", 7)
    state = python("-m", "flyq", "consume", "numbers", "-o", "start", "-n", "1")
    assert state["output"] == "7\n"
    assert not {"avro", "flyq.metadata.image.image"} & set(state["modules"])
    assert state["frozen"]


def test_the_objects_of_a_codec_are_finalized(python):
    python("-m", "flyq", "admin", "topics", "create", "events")
    assert "finalized" in python("-m", "flyq", "tail", "events", "--value-codec", "application:decode")["output"]


def test_the_objects_of_a_calling_script_are_finalized(python):
    assert "finalized" in python("-c", "import application, flyq.__main__ as m; m.main()", "--version")["output"]
