"""Makes background loops fail once."""

import contextlib
import types

from flyq.host.concurrency import tasks


class InjectedError(Exception):
    """An error that no loop expects."""


@types.coroutine
def _fail_at_first_wait(coroutine):
    with contextlib.suppress(StopIteration):
        if (awaited := coroutine.send(None)) is not None:
            awaited.cancel()
        failure = InjectedError()
        try:
            yield  # the future's callbacks run first, as in a task: they may unregister a socket that is then closed
        except BaseException as error:
            failure = error
        awaited = coroutine.throw(failure)
        while True:  # the coroutine may wait again while it handles the error
            try:
                yield awaited
            except BaseException as error:
                awaited = coroutine.throw(error)
            else:
                awaited = coroutine.send(None)
    raise InjectedError


def fail_once(monkeypatch, *names):
    """Raise `InjectedError` at the first wait of the next loop of each name. Return the names restarted so far."""
    pending, restarted, supervise = set(names), set(), tasks._supervise

    def with_failure(name, run, on_failure):
        has_failed = False

        def run_or_fail():
            nonlocal has_failed
            if has_failed:
                restarted.add(name)
            elif name in pending:
                pending.discard(name)
                has_failed = True
                return _fail_at_first_wait(run())
            return run()

        return supervise(name, run_or_fail, on_failure)

    monkeypatch.setattr(tasks, "_supervise", with_failure)
    return restarted


def logged_failures(caplog):
    """The names of the tasks whose failure was logged. Any error other than the injected one fails the test."""
    records = [record for record in caplog.records if record.name == "flyq.tasks"]
    assert all(record.exc_info[0] is InjectedError for record in records)
    return {record.args[0] for record in records}
