"""Where a failed list is divided."""

import pytest

from flyq import ConsumerRecord
from flyq.client.handler_batches import batch_of, undecodable_index
from flyq.errors import UndecodableRecord

RECORDS = [ConsumerRecord("t", 0, offset, 0, None, b"") for offset in range(3)]


def undecodable(record):
    error = UndecodableRecord()
    error.record = record
    return error


@pytest.mark.parametrize("index", range(len(RECORDS)))
def test_an_undecodable_record_is_found_in_its_list(index):
    assert undecodable_index(batch_of(RECORDS), undecodable(RECORDS[index])) == index


def test_other_errors_name_no_place():
    assert undecodable_index(batch_of(RECORDS[:2]), undecodable(RECORDS[2])) is None
    assert undecodable_index(batch_of(RECORDS), KeyError()) is None
    assert undecodable_index(RECORDS[0], undecodable(RECORDS[0])) is None
