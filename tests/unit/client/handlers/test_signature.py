"""The settings with which a run may confirm its sends at the commit."""

from unittest.mock import Mock

import pytest

from flyq.client.handler_batches import Batching
from flyq.client.handlers.settings import RunSettings
from flyq.client.handlers.signature import checked_handler
from flyq.client.retry import Retry
from flyq.errors import UsageError

PRODUCER = Mock(settings=Mock(transactional_id=None, acks=-1))
AT_COMMIT = RunSettings(1, "key", Retry(), None, 1.0, False, producer=PRODUCER, confirm="commit")


async def handle(record, producer):
    pass


def test_a_plain_producer_may_be_confirmed_at_the_commit():
    assert checked_handler(handle, AT_COMMIT) is handle


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"confirm": "never"}, "must be 'attempt' or 'commit'"),
        ({"exactly_once": PRODUCER}, "cannot be used with exactly_once"),
        ({"batching": Batching(2, 0.0)}, "cannot be used with batch_size"),
        ({"producer": None}, "needs producer="),
    ],
)
def test_a_confirmation_that_would_have_no_effect_is_refused(change, message):
    with pytest.raises(UsageError, match=message):
        checked_handler(handle, AT_COMMIT._replace(**change))
