"""A pytest plugin that marks the tests in slow.txt and long.txt, and shortens collection, which each worker repeats."""

import contextlib
import fcntl
import gc
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]


def _read_rules(name):
    return tuple(line for line in (TESTS / name).read_text().splitlines() if line[:1] not in "#")


SLOW, LONG = _read_rules("slow.txt"), _read_rules("long.txt")


def is_listed(test_id, rules):
    """Whether the last rule that is a prefix of `test_id` is not an exception."""
    return test_id.startswith(rules) and next(r for r in reversed(rules) if test_id.startswith(r.lstrip("!")))[0] != "!"


def is_wholly_listed(file, rules):
    return is_listed(file, rules) and not any(rule.startswith(f"!{file}::") for rule in rules)


def _repeats_on_uvloop(test_id):
    """These tests start a broker on each event loop. `make test` runs them on asyncio's only."""
    return test_id.startswith("integration/broker/") and "[uvloop" in test_id


def pytest_ignore_collect(collection_path, config):
    """Do not import a file if `make test` would deselect all of it."""
    if config.option.markexpr == "not slow" and collection_path.match("test_*.py"):
        file = str(collection_path).removeprefix(f"{TESTS}/")
        if is_wholly_listed(file, SLOW) or is_wholly_listed(file, LONG):
            return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Add the markers before `-m` selects by them."""
    for item in items:
        test_id = item.nodeid.removeprefix("tests/")
        if item.get_closest_marker("privileged") or is_listed(test_id, SLOW):
            item.add_marker("slow")
        elif is_listed(test_id, LONG) or _repeats_on_uvloop(test_id):
            item.add_marker("slow")
            item.add_marker("long")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a file, so that the first compiles it and the others load its bytecode."""
    if not (isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")):
        return (yield)
    with collector.path.open() as file:
        with contextlib.suppress(OSError):  # NFS cannot lock a file that is open only for reading
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the collected tests, which live until the end, from garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
