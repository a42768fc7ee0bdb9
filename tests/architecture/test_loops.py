"""Background loops start through `flyq.host.concurrency.tasks.start_loop`, so that their failures are reported."""

import ast

import pytest

pytestmark = pytest.mark.interpreted


BARE_STARTS = {"create_task", "ensure_future", "Task", "run_coroutine_threadsafe", "spawn", "_spawn"}
COMMON_NAMES = {"aclose", "close", "read", "start", "stop", "wait"}
"""Names that so many objects have that they identify no loop in another module."""

SUPERVISED = {
    "broker/groups/patterns.py: _catch_up",
    "broker/services/admin/serving_wait.py: _wait_remote",
    "broker/services/fetch/read_pass.py: read_to_records",
    "cli/exporter/command.py: exporter.run",
    "cli/kubernetes/broker_pod.py: _prepare",
    "cli/outbox/command.py: instance.run",
    "cli/perf.py: consumer.getone",
    "worker/supervisor.py: _watch_files",
    "worker/supervised.py: process.run",
    "client/admin/executor.py: _wait_until_hung",
    "client/output_gate.py: producer.flush",
    "client/coroutines.py: run_returned",
    "client/group/membership/committer.py: _send_loop",
    "client/group/exactly_once/driver.py: _commit_loop",
    "client/handlers/run.py: _finish",
    "client/group/membership/rebalance.py: _release",
    "client/handlers/unconfirmed.py: _confirm_all",
    "client/group/run/passes.py: _run_pass",
    "client/producer/final_flush.py: flush",
    "client/table/loader.py: _check_repeatedly",
    "client/table/loader.py: follower.follow",
    "host/concurrency/tasks.py: _supervise",
    "outbox/api.py: relay.run",
    "outbox/relay.py: _repeat",
    "replica/maintenance/housekeeping.py: _drain",
    "replica/tiering/driver.py: _verifier.confirm",
}
"""Loops that belong to one call or command, which awaits the result or reports the error."""


def last_name(node):
    return getattr(node, "attr", None) or getattr(node, "id", None)


def loops(tree):
    """The names of the coroutine functions that await in a `while` loop or use `async for`."""
    return {
        function.name
        for function in ast.walk(tree)
        if isinstance(function, ast.AsyncFunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.AsyncFor)
        or (isinstance(node, ast.While) and any(isinstance(inner, ast.Await) for inner in ast.walk(node)))
    }


def bare_loops(tree, loops_elsewhere):
    """The loops that a module starts as bare tasks. Functions of other modules and objects are matched by name."""
    nodes, own_loops = list(ast.walk(tree)), loops(tree)
    defined = {node.name for node in nodes if isinstance(node, ast.AsyncFunctionDef)}
    assigned = {getattr(node.targets[0], "id", None): node.value for node in nodes if isinstance(node, ast.Assign)}
    for node in nodes:
        if isinstance(node, ast.Call) and last_name(node.func) in BARE_STARTS and node.args:
            work = assigned.get(getattr(node.args[0], "id", ""), node.args[0])
            if isinstance(work, ast.Call):
                called = ast.unparse(work.func).removeprefix("self.")
                if last_name(work.func) in (own_loops if called in defined else loops_elsewhere):
                    yield called


@pytest.mark.slow
def test_no_loop_runs_in_a_bare_task(modules):
    modules = {path: module for path, module in modules.items() if "async" in module.text or "spawn" in module.text}
    all_loops = set().union(*(loops(module.tree) for module in modules.values())) - COMMON_NAMES
    found = {
        f"{path.removeprefix('flyq/')}: {name}"
        for path, module in modules.items()
        for name in bare_loops(module.tree, all_loops)
    }
    bare = sorted(found - SUPERVISED)
    assert not bare, "start these with flyq.host.concurrency.tasks.start_loop:\n" + "\n".join(bare)


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("asyncio.create_task(self.poll())", ["poll"]),
        ("work = poll(); asyncio.ensure_future(work)", ["poll"]),
        ("cluster.spawn(other.run(), 'name')", ["other.run"]),
        ("asyncio.create_task(self.run())", []),
        ("start_loop('name', self.poll)", []),
    ],
)
def test_bare_loops_are_recognized(start, expected):
    source = f"async def poll():\n while True: await step()\nasync def run(): await step()\n{start}"
    assert list(bare_loops(ast.parse(source), {"run"})) == expected
