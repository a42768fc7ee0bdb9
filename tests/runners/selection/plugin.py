"""A pytest plugin that leaves out the test files that no change reaches, and records what the other files use.

Each process that runs tests writes one report into the directory of the run, which `CALL_RECORDER_RUN` names.
"""

import contextlib
import json
import os
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import call_recorder as recorder
import pytest

RUN = Path(os.environ["CALL_RECORDER_RUN"])
UNCHANGED = set(json.loads((RUN / "unchanged").read_text()))

# This cannot wait for a hook, because pytest imports FlyQ's own plugin first.
_descriptor, os.environ[recorder.VARIABLE] = tempfile.mkstemp(dir=RUN)
os.ftruncate(_descriptor, recorder.SLOTS)
os.close(_descriptor)
recorder.start()


def take_slots():
    """Return the slots that were set since the last call, and clear them."""
    taken, slot = set(), -1
    while (slot := recorder.table.find(b"\1", slot + 1)) >= 0:
        recorder.table[slot] = 0
        taken.add(slot)
    return taken


def relative(path):
    return str(path.resolve()).removeprefix(recorder.ROOT)


class Recording:
    def __init__(self):
        self._at_import = take_slots()
        self._files = defaultdict(lambda: {"tests": 0, "passed": 0, "seconds": 0.0, "slots": set()})
        self._collecting = set()
        self._has_failed = False

    @pytest.hookimpl(wrapper=True)
    def pytest_collection(self):
        recorder.around_import = self._importing
        try:
            return (yield)
        finally:
            recorder.around_import = contextlib.nullcontext
            take_slots()

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        if not isinstance(collector, pytest.Module):
            return (yield)
        take_slots()  # plugins read every test file
        self._collecting = set()
        report = yield
        file = self._files[relative(collector.path)]
        file["slots"] |= self._collecting | take_slots()
        file["tests"] += report.failed  # it counts as a test that never passes
        return report

    @contextlib.contextmanager
    def _importing(self):
        """A module is imported once, so the calls of its top level count for all files."""
        self._collecting |= take_slots()
        recorder.around_import = contextlib.nullcontext
        try:
            yield
        finally:
            recorder.around_import = self._importing
            self._at_import |= take_slots()

    def pytest_collection_finish(self, session):
        for item in session.items:
            self._files[relative(item.path)]["tests"] += 1

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        self._has_failed, began = False, time.monotonic()
        result = yield
        file = self._files[relative(item.path)]
        file["passed"] += not self._has_failed
        file["seconds"] += time.monotonic() - began
        if nextitem is None or nextitem.path != item.path:
            file["slots"] |= take_slots()
        return result

    def pytest_runtest_logreport(self, report):
        self._has_failed |= report.failed

    def pytest_sessionfinish(self):
        report = {"at_import": self._at_import, "files": self._files}
        (RUN / f"report-{os.getpid()}.json").write_text(json.dumps(report, default=list))


def runs_whole_files(config):
    options = config.option
    filters = options.keyword, options.markexpr, options.deselect, options.interpreted, config.getoption("lf", False)
    return not (any(filters) or options.setuponly or any("::" in argument for argument in config.args))


def pytest_ignore_collect(collection_path):
    return True if relative(collection_path) in UNCHANGED else None


def pytest_configure(config):
    if runs_whole_files(config):
        config.pluginmanager.register(Recording())
