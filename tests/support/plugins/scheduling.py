"""A pytest-xdist plugin that starts long files first, separates the heaviest workloads and groups tests by release."""

import re

from xdist.scheduler import LoadFileScheduling

ONE_AT_A_TIME = (
    "tests/chaos/test_chaos.py::test_acknowledged_records_survive_chaos",
    "tests/chaos/test_chaos.py::test_a_reconnect_storm_ends_and_loses_nothing",
    "tests/compat/test_upgrade.py::test_rolling_upgrade_under_load",
    "tests/containers/test_kubernetes.py",
)
"""Their workloads use most of two cores for as long as they run, so overlapping multiplies their cost."""
FIRST = (
    ONE_AT_A_TIME[0],
    "tests/integration/privileged/test_monitoring.py",
    "tests/integration/cluster/test_input_to_output.py",
    "tests/integration/privileged/test_operator_path.py",
    "tests/integration/outbox/test_postgres.py",
    "tests/architecture/test_wheel.py",
    "tests/containers/test_compose.py",
    "tests/integration/cluster/test_backup.py",
    "tests/compat/test_lowest_versions.py",
    "tests/integration/testing/test_examples.py",
)
"""Long files with few tests. pytest-xdist would start them last, because it sorts files by their number of tests."""
_RELEASE = re.compile(r"tests/compat/[^[]*\[.*?(\d+\.\d+\.\d+)")
"""A release's tests share a worker, because each worker that runs one must import that release in a fork server."""


class Scheduling(LoadFileScheduling):
    def _split_scope(self, nodeid):
        if nodeid.startswith(ONE_AT_A_TIME):
            return ONE_AT_A_TIME[0]
        return release[1] if (release := _RELEASE.match(nodeid)) else super()._split_scope(nodeid)

    def _assign_work_unit(self, node):
        if scope := next((scope for scope in FIRST if scope in self.workqueue), None):
            self.workqueue.move_to_end(scope, last=False)
        super()._assign_work_unit(node)

    def remove_node(self, node):
        """Return the test that ended its worker, if any. pytest-xdist would run that test again in each new worker."""
        for tests in self.assigned_work[node].values():
            for nodeid, completed in tests.items():
                if not completed:
                    tests[nodeid] = True
                    super().remove_node(node)
                    return nodeid
        return super().remove_node(node)


def pytest_xdist_make_scheduler(config, log):
    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None
