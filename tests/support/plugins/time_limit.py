"""A pytest plugin that prints the stacks of a hung test and ends it.

At the limit, SIGALRM raises an exception, so that fixtures still stop their brokers. That alone is not enough: an event
loop can catch the exception, and a call into C can ignore the signal. The signal therefore repeats, and finally
faulthandler ends the process. Its watchdog thread receives no signals, and `threading` does not list it.
"""

import asyncio
import contextlib
import faulthandler
import os
import signal
import sys

import pytest

SECONDS = 5 * 60
SECONDS_BY_MARKER = {"privileged": 30 * 60, "heavy": 20 * 60, "extended": 20 * 60, "slow": 20 * 60}
CLEANUP_SECONDS = 30
INTERRUPTIONS = 3
_OVERRIDE = os.environ.get("FLYQ_TEST_TIME_LIMIT")
_STDERR = pytest.StashKey[int]()


class _Alarm:
    """The handler of SIGALRM."""

    def __init__(self, message, stderr):
        self.message, self._stderr = message, stderr
        self.fired = False

    def __call__(self, number, frame):
        __tracebackhide__ = True
        if not self.fired:
            self.fired = True
            with open(self._stderr, "w", errors="backslashreplace", closefd=False) as file:
                print(f"\n{self.message}", file=file, flush=True)
                faulthandler.dump_traceback(file)
                _print_tasks(file)
        pytest.fail(self.message)


def _print_tasks(file):
    """`Task.print_stack` would show only the outermost coroutine."""
    try:
        tasks = asyncio.all_tasks()
    except RuntimeError:  # no event loop is running
        return
    for task in tasks:
        print(f"\nTask {task.get_name()} (most recent call last):", file=file)
        awaited = task.get_coro()
        while frame := getattr(awaited, "cr_frame", None):
            print(f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}', file=file)
            awaited = awaited.cr_await


def _seconds(item):
    if _OVERRIDE:
        return float(_OVERRIDE)
    return next((seconds for name, seconds in SECONDS_BY_MARKER.items() if item.get_closest_marker(name)), SECONDS)


def _cancel_timers():
    signal.setitimer(signal.ITIMER_REAL, 0)
    faulthandler.cancel_dump_traceback_later()


def _remove_handler():
    if isinstance(signal.getsignal(signal.SIGALRM), _Alarm):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)


@contextlib.contextmanager
def _limited(item):
    seconds, stderr = _seconds(item), item.config.stash[_STDERR]
    alarm = _Alarm(f"{item.nodeid} exceeded its time limit of {seconds:g} s", stderr)
    if seconds:
        interval = min(seconds, CLEANUP_SECONDS)
        signal.signal(signal.SIGALRM, alarm)
        signal.setitimer(signal.ITIMER_REAL, seconds, interval)
        faulthandler.dump_traceback_later(seconds + INTERRUPTIONS * interval, file=stderr, exit=True)
    try:
        yield
    finally:
        _cancel_timers()
        _remove_handler()
    if alarm.fired:  # the test caught the exception
        pytest.fail(alarm.message)


def pytest_configure(config):
    # Captured output is lost if the process ends, so the stacks go to the original stderr.
    stderr = config.stash[_STDERR] = os.dup(sys.__stderr__.fileno())
    config.add_cleanup(lambda: os.close(stderr))
    os.register_at_fork(after_in_child=_remove_handler)


def pytest_enter_pdb():
    _cancel_timers()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    with _limited(item):
        return (yield)


# Each phase has its own limit, so that the teardown of a hung test can finish.
pytest_runtest_setup = pytest_runtest_teardown = pytest_runtest_call
