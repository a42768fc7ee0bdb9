"""Every rule looks inside exception groups, and a malformed record is no outage."""

from gzip import BadGzipFile

import pytest

import flyq
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import assess
from flyq.errors import UndecodableRecord

RECORD = flyq.ConsumerRecord("t", 0, 0, 0, None, b"")


class DatabaseDownError(Exception):
    pass


def group(*members):
    return ExceptionGroup("unhandled errors in a TaskGroup", members)


def undecodable(cause, retry_after=None):
    error = UndecodableRecord("cannot decode")
    error.record, error.retry_after, error.__cause__ = RECORD, retry_after, cause
    return error


def failure_of(error, **options):
    return assess(error, Call(RECORD, 1, 5), flyq.Retry(5, **options))


@pytest.mark.parametrize(
    ("error", "is_retriable", "delay"),
    [
        (group(ConnectionError()), True, None),
        (group(KeyError(), group(ConnectionError())), True, None),
        (group(KeyError(), ValueError()), False, None),
        (group(KeyError(), flyq.RetryAfter(2), flyq.RetryAfter(3)), True, 3),
        (group(ConnectionError(), flyq.RetryAfter(2), flyq.Fail()), False, None),
        (undecodable(group(KeyError(), flyq.RetryAfter(2))), True, 2),
    ],
    ids=repr,
)
def test_a_group_counts_as_its_members(error, is_retriable, delay):
    failure = failure_of(error, on=(ConnectionError,))
    assert (failure.is_retriable, failure.delay) == (is_retriable, delay)


def test_the_error_of_a_group_names_each_different_member():
    failure = failure_of(group(OSError("down"), group(ValueError("bad"), OSError("down"))))
    assert (failure.type_name, failure.summary) == ("OSError", "OSError: down; ValueError: bad")


@pytest.mark.parametrize(
    ("error", "named", "is_outage"),
    [
        (undecodable(BadGzipFile()), OSError, False),
        (undecodable(OSError("Invalid data stream")), OSError, False),
        (undecodable(group(BadGzipFile())), OSError, False),
        (undecodable(ValueError()), Exception, False),
        (undecodable(ConnectionError(), retry_after=1.0), OSError, True),
        (undecodable(OSError(116, "Stale file handle")), OSError, True),
        (undecodable(DatabaseDownError()), DatabaseDownError, True),
        (BadGzipFile(), OSError, True),
    ],
    ids=repr,
)
def test_a_decoder_has_an_outage_only_if_its_data_cannot_be_the_cause(error, named, is_outage):
    assert failure_of(error, outage_on=(named,)).is_declared_outage is is_outage
