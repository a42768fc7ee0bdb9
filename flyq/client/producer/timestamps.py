"""Validates the timestamp that an application gives to a record."""

from __future__ import annotations

from datetime import datetime

from flyq.model.errors import InvalidRecord
from flyq.model.timestamps import SECONDS_END, seconds_problem
from flyq.records.builder import LARGEST_TIMESTAMP, check_timestamp


def check_send_timestamp(timestamp: int | datetime) -> int:
    """Return the timestamp in milliseconds. Raises `InvalidRecord`, also if it is evidently in seconds."""
    if type(timestamp) is int and SECONDS_END <= timestamp <= LARGEST_TIMESTAMP:
        return timestamp
    ms = check_timestamp(timestamp)
    if (problem := seconds_problem(ms)) is not None:
        raise InvalidRecord(problem)
    return ms
