"""Each kind of misbehaving handler, on each path. `docs/reference/handlers.md` explains the cells that differ."""

import pytest

from tests.conformance.handlers.application import ATTEMPTS
from tests.conformance.handlers.paths import BATCH_PATHS, PATHS

TIME_LIMITS_IN_CI = [("asyncio", "coroutine"), ("sync", "thread"), ("command", "child")]
DECLARED_OUTAGES = ("database_outage", "endless_database_outage")
"""Their first call uses no attempt."""


def ordinary_kinds(path):
    """Map each kind to its number of calls, and to the start of its dead letter's error or None for a success."""
    kinds = {
        "succeeds": (1, None),
        "succeeds_last": (2, None),
        "decoder_outage": (2, None),
        "long_outage": (3, None),
        "endless_outage": (3, "UndecodableRecord"),
        "database_outage": (2, None),
        "endless_database_outage": (3, "DatabaseDownError"),
        "malformed": (1, "UndecodableRecord"),
        "raises": (2, "KeyError: 'currency'"),
        "unprintable": (2, "UnprintableError"),
        "odd_attributes": (2, "ResponseError: 500"),
        "frozen": (2, "FrozenError"),
        "huge_message": (2, "ValueError: ???"),
        "recursion": (2, "RecursionError"),
        "stop_iteration": (2, "RuntimeError"),
        "cancelled": (2, "RuntimeError"),
        "fail": (1, "Fail: no such customer"),
        "fail_in_group": (1, "Fail"),
        "retry_after": (2, "RetryAfter"),
        "uses_results": (1, None),
        "catches_error": (2, "RecordTooLarge") if path.source == "exactly_once" else (1, None),
    }
    kinds |= dict.fromkeys(["failed_send", "failed_send_nowait", "failed_send_many"], (2, "RecordTooLarge"))
    calls_after_return = 2 if path.source == "exactly_once" and not path.is_isolated else 1
    kinds |= {"mistyped_topic": (2, "UnknownTopic")} if path.source == "exactly_once" else late_kinds(path)
    kinds |= dict.fromkeys(["pool", "terminates_subprocess", "fork_exits", "fork_returns"], (1, None))
    if path.is_async and "forgets_await" not in stopping_kinds(path):
        kinds["forgets_await"] = calls_after_return, "UsageError: a send was not awaited"
        kinds |= {
            "send_in_task": (1, None),
            "failed_send_in_task": (calls_after_return, "RecordTooLarge"),
        }
    if "exits" not in stopping_kinds(path):
        exits = ["exits", "interrupt", "generator_exit", *["task_exits"] * path.is_async]
        kinds |= dict.fromkeys(exits, (2, "RuntimeError: the handler raised"))
    if path.is_isolated:
        kinds |= dict.fromkeys(["ends_process", "killed", "dies_beside_fork"], (2, "ProcessDied"))
    if path.api == "django":  # a task has neither a decoder nor a producer
        absent = {"decoder_outage", "malformed", "chooses_topic", "uses_results", "catches_error", "forgets_await"}
        absent |= {"long_outage", "endless_outage", *DECLARED_OUTAGES}
        absent |= {"ends_process", "dies_beside_fork"}  # the pool is the command's, and each death costs an import
        return {kind: outcome for kind, outcome in kinds.items() if kind not in absent and "send" not in kind}
    return kinds


def late_kinds(path):
    """Without a transaction, a handler that has returned is not called again."""
    kinds = {
        "failed_send_many": (1, "RecordTooLarge"),
        "refused_send": (1, "RejectedByValidator"),
        "checks_send_many": (1, None),
        "chooses_topic": (1, "Fail: no such topic"),
    }
    if path.api == "sync":
        kinds["failed_send_nowait"] = 1, "RecordTooLarge"
    if not path.is_async:
        kinds |= {"refused_send_in_pool": (1, "RejectedByValidator"), "failed_send_in_pool": (1, "RecordTooLarge")}
    return kinds


def hanging_kinds(path):
    # A retry runs only where the hung call has ended, as it has once `flyq worker --queue` has replaced its process.
    uncancellable = 2 if path[:2] == ("command", "queue") else 1
    calls = {"hangs": uncancellable if path.mode == "thread" else 2}
    if path.api == "django":
        calls = {"ignores_cancellation" if path.is_async else "holds_gil": 2}
    elif path.mode == "child":
        calls |= {"holds_gil": 2, "spins": 2}
    elif path.mode == "child_coroutine":
        calls |= {"ignores_cancellation": 2, "hangs_in_thread": 2}
    elif path.is_async:
        calls["swallows_cancellation"] = 2
        yield {"ignores_cancellation": uncancellable}
        yield {"hangs_in_thread": uncancellable if path.api == "command" else 2}
    yield calls


def stopping_kinds(path):
    """The kinds that end the run, and leave their record unfinished."""
    kinds = ["exits"] if (path.api, path.mode) == ("asyncio", "coroutine") else []
    if (path.source, path.mode) == ("exactly_once", "coroutine"):
        kinds.append("forgets_await")
    if path.api == "command" and path.is_isolated:
        kinds.append("ignores_refusal")
    if path.source != "exactly_once" and path.api != "django" and not path.is_plain and path.mode != "child_coroutine":
        kinds.append("mistyped_topic" if (path.source == "group") == path.is_async else "mistyped_topic_nowait")
    return kinds


def check(run, kinds):
    run.until(lambda: run.finished() == len(kinds))
    run.send("later")
    outputs = run.until(lambda: "later" in (found := run.outputs()) and found)
    errors = {kind: error for kind, (_, error) in kinds.items() if error is not None}
    run.until(lambda: len(run.letters()) >= len(errors))
    assert sorted((kind, text[: len(errors.get(kind, text))]) for kind, text in run.letters()) == sorted(errors.items())
    assert sorted(outputs) == sorted([*kinds.keys() - errors.keys(), "later"])
    attempts = {kind: [attempt for attempt, _ in run.calls(kind)] for kind in kinds}
    expected = {kind: [min(n + 1, ATTEMPTS) for n in range(calls)] for kind, (calls, _) in kinds.items()}
    assert attempts == expected | {kind: [1, *expected[kind][:-1]] for kind in DECLARED_OUTAGES if kind in kinds}


@pytest.mark.extended_except("-coroutine", "-thread", "command-queue-child")
@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        pytest.param(path, marks=[pytest.mark.heavy] * (path.mode == "child_coroutine" and path.source != "group"))
        for path in PATHS
    ],
    ids=str,
)
def test_a_misbehaving_handler_fails_only_its_record(start, path):
    run, kinds = start(path), ordinary_kinds(path)
    run.send(*kinds)
    check(run, kinds)
    run.process.terminate()
    assert run.process.wait() == 0, run.log()[-3_000:]
    assert "Logging error" not in run.log()


@pytest.mark.slow
@pytest.mark.parametrize(
    "api_and_mode",
    [
        pytest.param(pair, marks=[pytest.mark.heavy] * (pair not in TIME_LIMITS_IN_CI))
        for pair in sorted({(path.api, path.mode) for path in PATHS})
    ],
    ids="-".join,
)
def test_the_time_limit(start, api_and_mode):
    # These processes mostly wait, so they run at the same time.
    paths = [path for path in PATHS if (path.api, path.mode) == api_and_mode]
    paths = [path for path in paths if not (path.is_plain and path.api == "command")]  # too slow to repeat
    runs = []
    for path in paths:
        for calls in hanging_kinds(path):
            # One at a time: a handler's first call can exceed the limit if it competes with processes that start.
            run = start(path, limit_ms=2_000)
            run.send("succeeds")
            run.until(run.finished)
            runs.append((run, calls))
    losses = [run.log().count("partitions_lost") for run, _ in runs]
    for run, calls in runs:
        run.send(*calls)
    for run, calls in runs:
        kinds = {kind: (count, "TimeoutError: the handler exceeded") for kind, count in calls.items()}
        check(run, kinds | {"succeeds": (1, None)})
    assert [run.log().count("partitions_lost") for run, _ in runs] == losses


@pytest.mark.slow
@pytest.mark.parametrize(("path", "kind"), [(path, kind) for path in PATHS for kind in stopping_kinds(path)], ids=str)
def test_a_run_that_ends_keeps_its_record(start, path, kind):
    run = start(path, *["--concurrency=1"] * path.is_isolated)  # idle children would only cost their imports
    run.send(kind)
    run.until(lambda: run.process.poll() is not None, may_exit=True)
    assert run.calls(kind)
    assert (run.finished(), run.letters(), run.process.returncode == 0) == (0, [], kind == "exits")


BATCHES_IN_CI = [("sync", "group", "thread"), ("command", "exactly_once", "coroutine"), ("command", "group", "child")]


def check_batches(run, path, errors):
    """Surround each kind with good records, which at least once means that a list's retry repeats their output."""
    good = [f"good{number}" for number in range(2 * len(errors))]
    run.send(*[each for kinds in zip(good[::2], errors, good[1::2], strict=True) for each in kinds])
    run.until(lambda: run.finished() == 3 * len(errors))
    failed = {kind: error for kind, error in errors.items() if error is not None}
    run.until(lambda: good[-1] in run.outputs() and len(run.letters()) >= len(failed))
    assert [(kind, text[: len(failed.get(kind, text))]) for kind, text in run.letters()] == list(failed.items())
    outputs = run.outputs() if path.source == "exactly_once" else list(dict.fromkeys(run.outputs()))
    assert sorted(outputs) == sorted([*good, *errors.keys() - failed.keys()])
    assert [kind for kind in outputs if kind in good] == good


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [pytest.param(path, marks=[pytest.mark.heavy] * (path[:3] not in BATCHES_IN_CI)) for path in BATCH_PATHS],
    ids=str,
)
def test_a_misbehaving_batch_handler_fails_only_its_record(start, path):
    errors = {kind: error for kind, (_, error) in ordinary_kinds(path).items()}
    # The first counts calls, the second's fork would go on to the list's next record, and each death costs imports.
    for kind in ("long_outage", "fork_returns", "killed", "dies_beside_fork"):
        errors.pop(kind, None)
    run = start(path)
    check_batches(run, path, errors)
    run.process.terminate()
    assert run.process.wait() == 0, run.log()[-3_000:]
    assert "Logging error" not in run.log()


@pytest.mark.heavy
@pytest.mark.parametrize("path", [path for path in BATCH_PATHS if path.mode in ("coroutine", "child")], ids=str)
def test_the_time_limit_of_a_batch(start, path):
    check_batches(start(path, limit_ms=2_000), path, {"hangs": "TimeoutError: the handler exceeded"})
