"""Each condition for starting a record."""

from unittest.mock import Mock

import pytest

from flyq.client.group.run.pauses import Pauses
from flyq.client.group.run.start_rule import StartRule


@pytest.mark.parametrize("is_deliverable", [True, False])
def test_a_record_needs_a_deliverable_partition_and_its_current_tracker(is_deliverable):
    owned, rule = Mock(), StartRule(Pauses(), lambda _: is_deliverable)
    assert rule.allows(owned, owned.tracker, False) == is_deliverable
    assert not rule.allows(owned, Mock(), False)


@pytest.mark.parametrize("by_handler", [True, False])
def test_a_pause_blocks_its_partition_except_for_the_retries_of_a_handler_that_paused_it(by_handler):
    paused, other, pauses = Mock(), Mock(), Pauses()
    rule = StartRule(pauses, lambda _: True)
    pauses.pause(paused, by_handler=by_handler)
    assert not rule.allows(paused, paused.tracker, False)
    assert rule.allows(paused, paused.tracker, True) == by_handler
    assert rule.allows(other, other.tracker, False)
    pauses.resume(paused)
    assert rule.allows(paused, paused.tracker, False)
