"""Each record of an HTTP produce request gets its own outcome, and only refused writes are repeated."""

import pytest

from flyq.gateway.rest.produce_input import parse_records, plan_writes
from flyq.gateway.rest.produce_outcomes import ProduceOutcomes
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.refusals import rejected
from flyq.records.header import iter_headers

WRITTEN, NOT_WRITTEN, UNKNOWN = "written", "not written", "unknown"
THREE_RECORDS = 750
"""A limit on the size of a batch."""


def request(partitions, *, partial=False, limit=10**6):
    """Return the outcomes and the first writes of a request that has a record for each of `partitions`."""
    infos = [m.PartitionInfo(number, 1, 1, [1], [1]) for number in range(2)]
    topic = m.TopicInfo(name="t", partitions=infos, max_message_bytes=limit)
    body = b"".join(b'{"partition": %d, "value": "%s"}' % (number, b"v" * 100) for number in partitions)
    records = parse_records(body, now_ms=1)
    return ProduceOutcomes(topic, records if partial else None), plan_writes(records, topic)


def stored(offset, **fields):
    return m.ProduceResult(base_offset=offset, **fields)


def failed(error):
    return m.ProduceResult(**m.error_fields(error))


def refused(index):
    return failed(rejected("rule", "t", index, "is wrong"))


def column(outcomes, name):
    return [row.get(name) for row in outcomes.response(None)[0]["records"]]


def details(outcomes):
    return [error and error["details"] for error in column(outcomes, "error")]


def test_rows_have_the_order_of_the_request():
    outcomes, (first, second) = request([1, 0, 1])
    outcomes.add(second, stored(20, append_times=[77]))
    outcomes.add(first, stored(10))
    rows = [
        {"partition": 1, "offset": 10, "outcome": WRITTEN},
        {"partition": 0, "offset": 20, "outcome": WRITTEN, "timestamp": 77},
        {"partition": 1, "offset": 11, "outcome": WRITTEN},
    ]
    assert outcomes.response(None) == ({"topic": "t", "records": rows}, 200)
    assert outcomes.response("careful")[0]["warning"] == "careful"


@pytest.mark.parametrize("partial", [False, True])
@pytest.mark.parametrize(
    ("error", "outcome", "status"), [(e.NotLeader(), NOT_WRITTEN, 503), (e.OutcomeUnknown(), UNKNOWN, 409)]
)
def test_a_write_that_was_not_refused_for_its_content_is_not_repeated(error, outcome, status, partial):
    outcomes, (write,) = request([0, 0], partial=partial)
    outcomes.add(write, failed(error))
    assert not outcomes.has_waiting
    assert column(outcomes, "outcome") == [outcome] * 2
    assert outcomes.response(None)[1] == status


def test_a_request_that_was_partly_written_is_not_retriable():
    outcomes, (first, second) = request([0, 1])
    outcomes.add(first, stored(0))
    outcomes.add(second, failed(e.NotLeader("moved")))
    body, status = outcomes.response(None)
    assert status == 409 and body["error"]["retriable"] is False
    assert body["error"]["message"] == "1 of 2 records were written, and 0 more may have been: moved"


def test_the_reported_cause_is_one_that_a_retry_cannot_remove():
    outcomes, (first, second) = request([0, 1])
    outcomes.add(first, failed(e.NotLeader()))
    outcomes.add(second, refused(0))
    body, status = outcomes.response(None)
    assert (status, body["error"]["name"]) == (422, "RejectedByValidator")


def test_without_partial_a_refusal_fails_the_partition_and_names_the_position_in_the_request():
    outcomes, (first, second) = request([1, 0, 0])
    outcomes.add(first, stored(0))
    outcomes.add(second, refused(1))
    assert not outcomes.has_waiting
    assert column(outcomes, "outcome") == [WRITTEN, NOT_WRITTEN, NOT_WRITTEN]
    assert details(outcomes)[1:] == [{"validator": "rule", "record": 2}] * 2
    assert [error["message"] for error in column(outcomes, "error")[1:]] == [
        "rule: record 2 is wrong; the other records for partition 0 were not written either",
        "rule: record 2 is wrong",
    ]


def test_a_position_in_an_unknown_batch_names_no_record():
    outcomes, (write,) = request([0] * 6, limit=THREE_RECORDS)
    outcomes.add(write, refused(1))
    assert details(outcomes) == [{"validator": "rule"}] * 6
    assert outcomes.response(None)[0]["error"]["message"] == "rule: a record is wrong"


def test_a_missing_key_is_located_among_several_batches():
    outcomes, (write,) = request([0] * 6, limit=THREE_RECORDS)
    outcomes.add(write, failed(e.KeyRequired("no key", {"records": [4]})))
    assert details(outcomes) == [{}, {}, {}, {}, {"record": 4}, {}]


def test_only_the_error_of_the_response_lists_all_refused_timestamps():
    outcomes, (first, second) = request([1] + [0] * 102)
    outcomes.add(first, stored(0))
    outcomes.add(second, failed(e.InvalidBatch("too late", {"timestamps": list(range(101))})))
    assert outcomes.response(None)[0]["error"]["details"] == {"timestamps": list(range(1, 102))}
    assert [each["timestamps"] for each in details(outcomes)[1:]] == [list(range(1, 101))] * 102


def test_partial_sends_only_the_valid_records_again():
    outcomes, (first, second) = request([1, 0, 0, 0, 1], partial=True)
    outcomes.add(first, failed(e.KeyRequired("no key", {"records": [0, 1]})))
    outcomes.add(second, refused(1))
    assert outcomes.has_waiting
    (again,) = outcomes.next_writes()
    assert (again.partition, again.positions) == (0, [1, 3])
    outcomes.add(again, stored(5))
    assert not outcomes.has_waiting
    assert column(outcomes, "offset") == [None, 5, None, 6, None]
    assert details(outcomes)[2] == {"validator": "rule", "record": 2}


def test_partial_sends_each_batch_alone_to_find_the_refused_one_and_keeps_the_order():
    outcomes, (write,) = request([0] * 6, partial=True, limit=THREE_RECORDS)
    assert [header.record_count for _, header in iter_headers(write.batches)] == [3, 3]
    sent = []
    for result in (refused(1), refused(1), stored(0)):
        outcomes.add(write, result)
        (write,) = outcomes.next_writes()
        sent.append(write.positions)
    assert sent == [[0, 1, 2], [0, 2], [3, 4, 5]]


def test_partial_sends_smaller_parts_after_each_refusal():
    outcomes, (write,) = request([0] * 18, partial=True)
    sizes = []
    for _ in range(2):
        outcomes.add(write, refused(0))
        (write,) = outcomes.next_writes()
        sizes.append(len(write.positions))
    assert sizes == [17, 8]


def test_later_records_do_not_overtake_a_part_that_failed():
    outcomes, (write,) = request([0] * 6, partial=True, limit=THREE_RECORDS)
    outcomes.add(write, refused(0))
    (first_batch,) = outcomes.next_writes()
    outcomes.add(first_batch, failed(e.OutcomeUnknown()))
    assert not outcomes.has_waiting
    assert column(outcomes, "outcome") == [UNKNOWN] * 3 + [NOT_WRITTEN] * 3
