"""Importing a public module of FlyQ changes nothing for other code."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.commands import environment

pytestmark = pytest.mark.slow

MODULES = [
    "flyq",
    "flyq.errors",
    "flyq.codecs",
    "flyq.plugins",
    "flyq.client.api",
    "flyq.client.admin",
    "flyq.sync",
    "flyq.worker",
    "flyq.tasks",
    "flyq.testing",
    "flyq.testing.pytest_plugin",
    "flyq.outbox",
    "flyq.outbox.django",
    "flyq.outbox.sqlalchemy",
]
if find_spec("django.tasks"):
    MODULES += ["flyq.tasks.django", "flyq.tasks.django.backend"]

HARMLESS = (
    "concurrent.futures.ProcessPoolExecutor",  # the module sets these two on first access
    "concurrent.futures.ThreadPoolExecutor",
    "sqlalchemy.util.langhelpers._creation_order",  # counts the columns that have been declared
    ".setting_changed",  # Django's signal for tests, on which the task backend drops its own state
)


def changes(modules):
    def probe(mode, text=""):
        command = [sys.executable, "-P", Path(__file__).with_name("import_probe.py"), mode, *modules]
        done = subprocess.run(command, input=text, capture_output=True, text=True, env=environment())
        assert done.returncode == 0, done.stderr
        return done.stdout

    return json.loads(probe("changes", probe("dependencies")))


def test_importing_patches_nothing():
    changed = [name for name in changes(MODULES) if not name.endswith(HARMLESS)]
    assert not changed, "\n".join(changed)
