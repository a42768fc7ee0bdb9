"""Which failures are outages or refusals, and for how long a record waits."""

from math import inf

import pytest

import flyq
from flyq.client.decoder_outages import MIN_RETRY_SECONDS
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import assess
from flyq.client.handlers.outages import JobOutages, Outage
from flyq.client.producer.failures.misuse import misuse
from flyq.errors import ClientClosed, DeliveryFailed, DeliveryTimeout, KeyRequired, MalformedCbor, UsageError

HOUR = 3_600


def caused(error, cause):
    error.__cause__ = cause
    return error


def during(error, context):
    error.__context__ = context
    return error


def cycle():
    error = KeyError()
    return caused(error, caused(ValueError(), error))


def failure_of(error, **options):
    return assess(error, Call(flyq.ConsumerRecord("t", 0, 0, 0, None, b""), 1, 5), flyq.Retry(**options))


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (ConnectionRefusedError(), True),
        (caused(KeyError(), ConnectionError()), True),
        (caused(flyq.RetryAfter(1), ConnectionError()), True),
        (ExceptionGroup("tasks", [KeyError(), ConnectionError()]), True),
        (ExceptionGroup("tasks", [cycle(), ConnectionError()]), True),
        (KeyError(), False),
        (OSError(), False),
        (during(KeyError(), ConnectionError()), False),
        (caused(flyq.Fail(), ConnectionError()), False),
        (caused(ConnectionError(), ClientClosed()), False),
        (caused(ConnectionError(), misuse("a mistake")), False),
    ],
    ids=repr,
)
def test_which_errors_are_declared_outages(error, is_outage):
    assert failure_of(error, outage_on=(ConnectionError,)).is_declared_outage is is_outage


def test_no_error_of_a_handler_is_an_outage_by_default():
    failure = failure_of(ConnectionError())
    assert not failure.is_declared_outage and not failure.is_decoder_outage


@pytest.mark.parametrize(
    ("error", "is_refusal"),
    [
        (KeyRequired(), True),
        (caused(DeliveryFailed(), KeyRequired()), True),
        (ExceptionGroup("sends", [KeyError(), KeyRequired()]), True),
        (DeliveryTimeout(), False),
        (during(ConnectionError(), KeyRequired()), False),
        (MalformedCbor(), False),
    ],
    ids=repr,
)
def test_which_errors_are_refusals(error, is_refusal):
    assert failure_of(error).is_refusal is is_refusal


def test_outage_on_takes_any_collection_of_classes():
    assert flyq.Retry(outage_on=[OSError]) == flyq.Retry(outage_on=(OSError,))
    assert flyq.Retry(outage_on=None) == flyq.Retry()
    assert failure_of(OSError(), outage_on=OSError).is_declared_outage


@pytest.mark.parametrize("value", ["OSError", (OSError(),), int, (OSError, KeyboardInterrupt), (OSError | KeyError,)])
def test_outage_on_takes_only_exception_classes(value):
    with pytest.raises(UsageError, match="outage_on must be a tuple of"):
        flyq.Retry(outage_on=value)


@pytest.mark.parametrize(
    ("backoff", "now", "delay"), [(3, 0, 3), (3, 8, 2), (0, 0, MIN_RETRY_SECONDS), (3, 10, None), (3, 11, None)]
)
def test_the_last_call_is_at_the_deadline(backoff, now, delay):
    assert Outage(deadline=10).schedule(backoff, now) == delay


def test_a_job_keeps_its_outage_until_it_is_forgotten():
    outages = JobOutages()
    assert [outages.of(job, 10, now).deadline for job, now in [("a", 0), ("b", 1), ("a", 2)]] == [10, 11, 10]
    outages.forget("a")
    assert outages.of("a", 10, 3).deadline == 13


def test_a_further_job_displaces_only_a_stale_outage():
    outages = JobOutages(capacity=1)
    first = outages.of("a", inf, 0)
    first.schedule(HOUR, 0)
    assert outages.of("b", inf, 2 * HOUR) is not outages.of("b", inf, 2 * HOUR)
    assert outages.of("a", inf, 2 * HOUR) is first
    assert outages.of("b", inf, 2 * HOUR + 1) is outages.of("b", inf, 2 * HOUR + 2)


def test_a_job_that_keeps_failing_does_not_keep_stale_outages():
    outages = JobOutages(capacity=2)
    for job in "ab":
        outages.of(job, inf, 0)
    outages.of("a", inf, HOUR).schedule(HOUR, HOUR)
    assert outages.of("c", inf, 2 * HOUR) is outages.of("c", inf, 2 * HOUR)
