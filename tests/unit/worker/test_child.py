"""A child process calls the handler with the arguments that the worker's options promise."""

from unittest.mock import Mock

import pytest

from flyq.client.handler_batches import BatchDeserializer, Batching
from flyq.client.retry import Retry
from flyq.worker import child
from flyq.worker.application import Application


@pytest.mark.parametrize("takes_producer", [False, True])
@pytest.mark.parametrize("batching", [None, Batching(2, 0.0)])
def test_a_child_supplies_lists_and_a_producer_only_on_request(monkeypatch, takes_producer, batching):
    monkeypatch.setattr(child, "ChildServer", lambda *arguments: arguments)
    monkeypatch.setattr(child, "load_failure_logger", lambda options: None)
    options = Mock(batching=batching, transactional_id=None, group=b"group")
    application = Application(print, False, takes_producer, 1, Retry(), None, None, ())
    _, _, _, output, deserializer, *_ = child._new_server(Mock(), Mock(), options, application)
    assert (output is not None) == takes_producer
    assert isinstance(deserializer, BatchDeserializer) == (batching is not None)
