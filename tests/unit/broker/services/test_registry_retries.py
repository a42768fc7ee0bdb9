"""The error of a registry request that has run out of time."""

import pytest

from flyq.broker.services.registry.topic import retrying
from flyq.model.errors import NotAvailable, NotReady


async def test_a_last_attempt_that_times_out_does_not_hide_the_cause():
    errors = [NotReady("not read in time"), NotAvailable("finish the upgrade")]

    async def attempt():
        raise errors.pop()

    with pytest.raises(NotAvailable, match="finish the upgrade; not read in time"):
        await retrying(attempt, 60, lambda _: bool(errors))
