"""What a handler's exception means for its record and for the run."""

import pytest

import flyq
from flyq.client.handler_batches import batch_of
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import Failed, Postpone, assess, describe
from flyq.client.producer.transactions.attempt import OUTPUT_TOPIC
from flyq.errors import ClientClosed, DeliveryFailed, UndecodableRecord

RECORDS = [flyq.ConsumerRecord("t", 0, offset, 0, None, b"") for offset in range(2)]


def failure_of(error, record=RECORDS[0]):
    return assess(error, Call(record, 1, 5), flyq.Retry(5))


def caused(error, cause):
    error.__cause__ = cause
    return error


def test_a_described_failure_is_not_assessed_again():
    failure = describe(KeyError())
    assert failure_of(Failed(failure)) is failure


def test_a_postponement_fails_with_its_reason():
    failure = failure_of(Postpone(KeyError(), 70))
    assert (failure.type_name, failure.postpone_ms) == ("KeyError", 70)


@pytest.mark.parametrize("index", [0, 1])
def test_an_undecodable_record_is_located_in_its_batch(index):
    error = UndecodableRecord("not JSON")
    error.record = RECORDS[index]
    assert failure_of(error, batch_of(RECORDS)).undecodable_index == index


@pytest.mark.parametrize(
    ("error", "type_name"),
    [(KeyError(), "KeyError"), (StopIteration(), "RuntimeError"), (SystemExit(), "RuntimeError")],
)
def test_an_error_with_a_meaning_to_the_event_loop_is_wrapped(error, type_name):
    failure = failure_of(error)
    assert failure.type_name == type_name and failure.is_retriable


@pytest.mark.parametrize(("kind", "first_frame"), [(KeyError, "handle"), (SystemExit, "<module>")])
def test_the_traceback_of_an_exception_starts_in_the_application(kind, first_frame):
    def handle():
        raise kind

    runner = {"__name__": "flyq.runner", "handle": handle}
    exec("try:\n    handle()\nexcept BaseException as error:\n    raised = error", runner)
    failure_of(runner["raised"])
    assert runner["raised"].__traceback__.tb_frame.f_code.co_name == first_frame


@pytest.mark.parametrize(
    ("error", "is_closed"),
    [(KeyError(), False), (DeliveryFailed(), False), (caused(DeliveryFailed(), ClientClosed()), True)],
)
def test_a_closed_client_is_found_among_the_causes(error, is_closed):
    assert failure_of(error).is_closed is is_closed


def test_only_causes_that_name_an_output_topic_are_output_errors():
    named = DeliveryFailed()
    named.details[OUTPUT_TOPIC] = "out"
    assert failure_of(caused(KeyError(), caused(DeliveryFailed(), named))).output_errors == (named,)
