"""What replicas derive from the metadata."""

from flyq.metadata.commands.commands import RegisterBroker, encode_command
from flyq.metadata.machine import MetadataMachine
from flyq.model.feature_levels import EVICTION_LEVEL
from tests.support.replica.state import replication_state


def test_one_older_broker_prevents_producer_eviction() -> None:
    machine = MetadataMachine("c")
    shared = replication_state(1, machine.image)
    allowed = []
    for broker, level in ((1, EVICTION_LEVEL), (2, EVICTION_LEVEL - 1)):
        register = RegisterBroker(broker, 1, bytes(8), {}, tried=[(1, bytes(8))], level=level)
        machine.apply(broker, encode_command(register))
        shared.set_image(machine.image)
        allowed.append(shared.may_evict_producers)
    assert allowed == [True, False]
