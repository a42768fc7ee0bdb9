"""Which errors refuse single records, and how the other records of their batch are divided."""

import pytest

from flyq.model import errors as e
from flyq.model.plugin_status import FAILURE
from flyq.model.refusals import OTHERS, is_content_refusal, parts_to_resend, refused_records


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (e.KeyRequired(), True),
        (e.InvalidBatch("late", {"timestamps": [0]}), True),
        (e.InvalidBatch("malformed"), False),
        (e.CorruptBatch("damaged", {"timestamps": [0]}), False),
        (e.RejectedByValidator("no", {"validator": "v"}), True),
        (e.RejectedByValidator("no file", {"validator": "v", FAILURE: "no file"}), False),
        (e.RejectedByValidator("no"), False),
    ],
    ids=repr,
)
def test_only_errors_about_single_records_are_content_refusals(error, expected):
    assert is_content_refusal(error) == expected


def test_records_without_a_key_share_the_error():
    error = e.KeyRequired("no key", {"records": [0, 2]})
    assert refused_records(error, "t", 3) == {0: error, 2: error}


def test_an_error_without_a_list_names_no_record():
    assert refused_records(e.KeyRequired("no key"), "t", 3) == {}
    assert refused_records(e.RejectedByValidator("no", {"validator": "v", OTHERS: {"is wrong": 1}}), "t", 3) == {}


def test_parts_shrink_with_each_refusal():
    def first_size(count, refusals):
        return len(next(parts_to_resend(count + 1, [0], refusals)))

    sizes = [first_size(count, refusals) for refusals, count in enumerate([10_000, 10_000, 1000, 100, 10])]
    assert sizes == [10_000, 1000, 100, 10, 1]


def test_a_refusal_that_names_no_record_divides_the_batch_at_once():
    assert [len(part) for part in parts_to_resend(16, [], 0)] == [8, 8]
    assert list(parts_to_resend(2, [], 0)) == [[0], [1]]
