"""The metadata machine reports the deletions that it has seen, and no others."""

from flyq.metadata.commands.commands import CreateTopic, DeleteTopic, RegisterBroker, encode_command
from flyq.metadata.machine import MetadataMachine

COMMANDS = [RegisterBroker(1, 1, bytes(8), {}), CreateTopic("orders", 1, 1, {}), DeleteTopic(2)]


def machine_at(last: int) -> MetadataMachine:
    machine = MetadataMachine("cluster")
    for index, command in enumerate(COMMANDS[:last], 1):
        machine.apply(index, encode_command(command))
    return machine


def test_an_applied_deletion_is_reported() -> None:
    assert machine_at(3).take_deleted_topics()[2].name == "orders"


def test_only_a_later_snapshot_proves_the_deletion_of_a_known_topic() -> None:
    for applied, snapshot, deleted in ((2, 3, [2]), (1, 3, []), (2, 1, [])):
        machine = machine_at(applied)
        machine.restore(machine_at(snapshot).snapshot(), snapshot)
        assert list(machine.take_deleted_topics()) == deleted
