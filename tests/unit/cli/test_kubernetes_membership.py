"""A pod finds its broker id from the classes of errors alone."""

from __future__ import annotations

import pytest

from flyq.cli.kubernetes.membership import admit
from flyq.metadata.commands import commands as c
from flyq.model.errors import FlyqError, InvalidRequest
from tests.support.metadata.cluster import MetadataCluster


class Admin:
    """Runs the controller's handlers, and drops the text and details of their errors. Broker 4 is draining."""

    def __init__(self) -> None:
        self.cluster = MetadataCluster(0)
        for broker in range(1, 5):
            if broker == 4:
                self.cluster.do(c.AddBroker(broker))
            self.cluster.register(broker)
        self.cluster.do(c.DrainBroker(4, True))

    def do(self, command: c.Command) -> bool:
        try:
            return self.cluster.do(command)["changed"]
        except FlyqError as error:
            raise type(error)(type(command).__name__) from None

    async def add_broker(self, broker_id: int) -> bool:
        return self.do(c.AddBroker(broker_id))

    async def drain_broker(self, broker_id: int, *, cancel: bool) -> bool:
        return self.do(c.DrainBroker(broker_id, not cancel))

    async def remove_broker(self, broker_id: int, *, validate_only: bool) -> bool:
        assert validate_only
        return self.do(c.RemoveBroker(broker_id))


async def test_a_broker_that_is_not_yet_removed_stays() -> None:
    admin = Admin()
    for _ in range(2):
        assert await admit(admin, [4, 104]) == 4
        assert admin.cluster.image.roster.added == {4} and not admin.cluster.image.roster.draining


async def test_a_removed_id_is_skipped() -> None:
    admin = Admin()
    admin.do(c.RemoveBroker(4))
    assert await admit(admin, [4]) is None
    assert await admit(admin, [4, 104, 204]) == 104
    assert admin.cluster.image.roster.added == {104}


async def test_any_other_refusal_is_raised() -> None:
    class Full(Admin):
        async def add_broker(self, broker_id: int) -> bool:
            raise InvalidRequest("the cluster has reached its broker limit")

    with pytest.raises(InvalidRequest, match="broker limit"):
        await admit(Full(), [5, 105])


async def test_an_unexpected_refusal_to_resume_does_not_count_as_a_removal() -> None:
    class Refusing(Admin):
        async def drain_broker(self, broker_id: int, *, cancel: bool) -> bool:
            raise InvalidRequest("unexpected")

    with pytest.raises(InvalidRequest, match="unexpected"):
        await admit(Refusing(), [4, 104])
