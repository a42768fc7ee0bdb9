"""Freezing and replacing a topic (M14), and recording a backup."""

from __future__ import annotations

import pytest

from flyq.metadata.commands import commands as c
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import FlyqError

NEW = c.CreateTopic("orders", 3, 1)
FREEZE = c.FreezeTopic(3)


@pytest.mark.parametrize(
    ("level", "commands", "message"),
    [
        (7, [c.RecordBackup(1)], "needs feature level 8"),
        (7, [FREEZE], "needs feature level 8"),
        (8, [FREEZE, c.AddPartitions(3, 3, 2)], "is being replaced"),
        (8, [c.ReplaceTopic(3, 2, NEW)], "only when frozen"),
        (8, [FREEZE, c.ReplaceTopic(3, 2, c.CreateTopic("other", 1, 1))], "the same name"),
        (8, [FREEZE, c.ReplaceTopic(3, 1, NEW)], "a leader of topic 'orders' changed"),
        (8, [FREEZE, c.ReplaceTopic(3, 2, c.CreateTopic("orders", 1, 2))], "replication factor"),
        (8, [FREEZE, c.ReplaceTopic(3, 2, NEW), c.ReplaceTopic(3, 2, NEW)], "does not exist"),
    ],
)
def test_a_refused_command_changes_nothing(level: int, commands: list[c.Command], message: str) -> None:
    machine = MetadataMachine("c" * 22)
    setup = [c.RegisterBroker(1, 7, bytes(16), {}, level=8), c.SetFeatureLevel(level), c.CreateTopic("orders", 2, 1)]
    for index, command in enumerate([*setup, *commands[:-1]], 1):
        machine.apply(index, c.encode_command(command)).reply.unwrap()
    before = machine.image
    with pytest.raises(FlyqError, match=message):
        machine.apply(10, c.encode_command(commands[-1])).reply.unwrap()
    assert machine.image == before
