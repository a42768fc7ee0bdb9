"""Describes which records of a batch a broker has refused for their content, and how to send the others again."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from math import ceil
from typing import Any

from flyq.model.errors import FlyqError, InvalidBatch, KeyRequired, RejectedByValidator
from flyq.model.plugin_status import FAILURE

OTHERS = "others"
"""The key in the `details` of `RejectedByValidator` that maps a problem to the positions of further refused records."""

_PART_SIZE_EXPONENTS = (1, 3 / 4, 2 / 3, 1 / 2)
"""After successive refusals, 10,000 records are resent in parts of 10,000, 1,000, 100 and 10, and then one by one."""
_POSITION = re.compile(r"record \d+ of (?:the batch for topic \S+|a batch)")
_OTHER_KEYLESS = re.compile(r"(?<=has no key), nor do \d+ more")
_TIMESTAMP_PROBLEM = (
    "has a timestamp that is further from the broker's time than the topic's message.timestamp.before.max.ms or "
    "message.timestamp.after.max.ms allows"
)


def rejected(rule: str, topic: str, record: int, problem: str) -> RejectedByValidator:
    """Build the error with which a validator refuses the record at a position of a batch."""
    return RejectedByValidator(
        f"{rule}: record {record} of the batch for topic {topic} {problem}", {"validator": rule, "record": record}
    )


def is_content_refusal(error: FlyqError) -> bool:
    """Return whether some records caused the error, so that the others of their batch may be accepted without them."""
    if isinstance(error, RejectedByValidator):
        return "validator" in error.details and FAILURE not in error.details
    return isinstance(error, KeyRequired) or (isinstance(error, InvalidBatch) and "timestamps" in error.details)


def refused_records(error: FlyqError, topic: str, count: int) -> dict[int, FlyqError]:
    """Return the error of each record that a content refusal names, by its position in a batch of `count` records.

    The broker may name only some of the invalid records, or none.
    """
    if count == 1:
        return {0: error}
    details = error.details
    if isinstance(error, KeyRequired):
        return dict.fromkeys(_positions(details.get("records"), count), error)
    if isinstance(error, InvalidBatch):
        positions = _positions(details.get("timestamps"), count)
        return dict.fromkeys(positions[:1], error) | {
            position: InvalidBatch(f"record {position} of a batch {_TIMESTAMP_PROBLEM}", {"timestamps": [position]})
            for position in positions[1:]
        }
    first = RejectedByValidator(error.message, {key: value for key, value in details.items() if key != OTHERS})
    refused: dict[int, FlyqError] = dict.fromkeys(_positions([details.get("record")], count), first)
    others = details.get(OTHERS)
    for problem, listed in others.items() if isinstance(others, dict) else ():
        for position in _positions(listed, count):
            refused[position] = rejected(details["validator"], topic, position, problem)
    return refused


def _positions(listed: Any, count: int) -> list[int]:
    """Drop invalid positions, which may come from a third-party validator."""
    return [each for each in listed if type(each) is int and 0 <= each < count] if isinstance(listed, list) else []


def parts_to_resend(count: int, refused: Sequence[int], earlier_refusals: int) -> Iterator[list[int]]:
    """Divide the positions of a refused batch's other records into parts, each of which is sent as one batch.

    A broker that names one invalid record at a time would make it quadratic work to resend all the others each time.
    The parts therefore shrink with each refusal of their records, so that no record is sent more than six times.
    """
    remaining = sorted(set(range(count)).difference(refused))
    step = earlier_refusals if refused else max(earlier_refusals, 1)
    size = ceil(len(remaining) ** _PART_SIZE_EXPONENTS[step]) if step < len(_PART_SIZE_EXPONENTS) else 1
    size = max(1, min(size, count - 1))
    return (remaining[start : start + size] for start in range(0, len(remaining), size))


def message_without_position(error: FlyqError, subject: str = "the record") -> str:
    """Return a refused record's message, with `subject` in place of its position in a batch, which users do not see."""
    return _OTHER_KEYLESS.sub("", _POSITION.sub(subject, error.message, count=1), count=1)
