"""A pytest plugin that leaves out the released tests that need internals, and expects the listed failures."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Generator
from pathlib import Path

import pytest

import flyq
from tests.runners.released import expected, suites, tree
from tests.runners.released.causes import Causes, bypassed_interface

_LEFT_OUT = "needs the internal "
_ERROR_CHARACTERS = 160
_TEST_FUNCTION = re.compile(r"^ *(?:async )?def test_", re.MULTILINE)


def pytest_configure(config: pytest.Config) -> None:
    if Path(flyq.__path__[0]) != config.rootpath / "flyq":
        raise pytest.UsageError(f"expected flyq from {config.rootpath}, imported it from {flyq.__path__[0]}")
    config.pluginmanager.register(ReleasedRun(config))


def _leave_out(report: pytest.CollectReport | pytest.TestReport, name: str) -> None:
    report.outcome, report.longrepr = "skipped", (report.fspath, 0, _LEFT_OUT + name)


class ReleasedRun:
    """Workers change the outcomes. The main process, which receives their reports, counts them."""

    def __init__(self, config: pytest.Config) -> None:
        self._config, self._root = config, config.rootpath
        missing = json.loads((self._root / tree.MISSING_NAMES).read_text())
        self._causes = Causes(self._root, tree.public_names(self._root), missing)
        self._entries = expected.read()
        self._expected = self._entries.by_test()
        self._uses_default_paths = config.args_source is pytest.Config.ArgsSource.TESTPATHS
        self._reported: set[str] = set()
        self._executed: set[str] = set()
        self._left_out: dict[str, str] = {}
        self._problems: list[str] = []

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        file = str(collection_path.relative_to(self._root)) + ("/" if collection_path.is_dir() else "")
        is_test = collection_path.is_dir() or collection_path.name.startswith("test_")
        return (self._uses_default_paths and is_test and not suites.runs_by_default(file)) or None

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        if report.failed and (name := self._causes.missing_internal(report.call.excinfo.value)):
            _leave_out(report, name)
        return report

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Function, call: pytest.CallInfo
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if (entry := self._expected.get(report.nodeid)) and report.when == "call" and not report.skipped:
            failure = expected.describe(call.excinfo.value, item.path) if call.excinfo else None
            if problem := entry.problem(failure):
                report.outcome, report.longrepr = "failed", f"{problem}\n\n{report.longreprtext}"
            else:
                report.outcome, report.wasxfail = "skipped", entry.corrected
        elif report.failed and call.excinfo:
            if name := self._causes.missing_internal(call.excinfo.value):
                _leave_out(report, name)
            elif report.when == "call" and (name := bypassed_interface(item.function)):
                # The internal need not be the cause, so the reader gets the error too.
                _leave_out(report, f"{name}; {textwrap.shorten(call.excinfo.exconly(), _ERROR_CHARACTERS)}")
        return report

    def pytest_collectreport(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.skipped and isinstance(report.longrepr, tuple) and report.longrepr[2].startswith(_LEFT_OUT):
            self._left_out[report.nodeid] = report.longrepr[2].removeprefix(_LEFT_OUT)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.pytest_collectreport(report)
        self._reported.add(report.nodeid)
        if report.when == "call" and (not report.skipped or hasattr(report, "wasxfail")):
            self._executed.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        option = self._config.option
        if hasattr(self._config, "workerinput") or option.collectonly:
            return
        if not self._executed:
            self._problems.append("No test ran.")
        if (left_out := self._count_left_out()) > self._entries.max_left_out:
            self._problems.append(
                f"{left_out} tests are left out, but {expected.FILE.name} allows {self._entries.max_left_out}."
            )
        filters = (option.keyword, option.markexpr, option.deselect, option.ignore, option.ignore_glob, option.maxfail)
        is_whole_run = (
            self._uses_default_paths and not any(filters) and session.exitstatus != pytest.ExitCode.INTERRUPTED
        )
        for test in self._expected:
            if test in self._left_out:
                self._problems.append(f"{expected.FILE.name} lists {test}, which is left out.")
            elif is_whole_run and suites.runs_by_default(test) and test not in self._reported:
                self._problems.append(f"{expected.FILE.name} lists {test}, which was not collected.")
        if self._problems and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"the tests of {self._entries.release} on FlyQ {flyq.__version__}")
        for node, name in sorted(self._left_out.items()):
            count = self._count_tests(node)
            terminalreporter.line(f"LEFT OUT {node}{'' if '::' in node else f' ({count} tests)'} - {name}")
        listed = len(terminalreporter.stats.get("xfailed", ()))
        terminalreporter.line(
            f"{len(self._executed)} ran, of which {listed} failed as expected; "
            f"{self._count_left_out()} left out because they need internals"
        )
        for problem in self._problems:
            terminalreporter.line(problem, red=True)

    def _count_left_out(self) -> int:
        return sum(map(self._count_tests, self._left_out))

    def _count_tests(self, node: str) -> int:
        """A module or directory that cannot be imported counts with each of its test functions."""
        if "::" in node:
            return 1
        path = self._root / node
        files = path.rglob("test_*.py") if path.is_dir() else [path]
        return sum(len(_TEST_FUNCTION.findall(file.read_text())) for file in files)
