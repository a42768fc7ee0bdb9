"""A commit that overwrites an offset without a draft of its group has exactly the outcome of one with a draft."""

from __future__ import annotations

from hashlib import sha256
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.commands import group_commands as g
from flyq.metadata.controller import group_draft
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.image.group_image import GroupState
from flyq.metadata.snapshot.snapshot import encode_image
from flyq.model import cbor
from flyq.model.ids import START_MEMBER
from flyq.model.messages.group import Generation, Subscription
from tests.support.metadata.groups import TOPIC, Cluster

GROUPS = (b"a", b"b", b"c", b"d")
MEMBERS = (b"m1", b"m2")
LEVEL = 12


class History:
    """Random commands, most of them valid commits, for four groups in two offsets partitions."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.pick = self.random.choice
        self.cluster = Cluster(offsets=False)
        self.cluster.ok(g.CreateOffsetsTopic(2))
        self.cluster.machine.image = self.cluster.image.with_feature_level(self.cluster.index, LEVEL)
        self.number = 10

    def run(self, commands):
        """Return each command's reply, records and snapshot."""
        outcomes = []
        with patch.object(group_draft, "MAX_OFFSETS_PARTITION_BYTES", self.pick((3_000, 6_000, 100_000))):
            for _ in range(commands):
                reply = self.cluster.do(self.command())
                assert "internal error" not in reply.message
                outcomes.append((reply, self.cluster.last.records, encode_image(self.cluster.image)))
                for group in filter(None, map(self.cluster.groups.group, GROUPS)):  # this value is cached
                    assert group.last_active_ms >= max((e.time_ms for e in group.offsets.values()), default=0)
        return outcomes

    def command(self):
        kind, count = self.random.random(), self.pick((1, 2, 8))
        if kind < 0.35:
            return g.CommitOffsets([self.native_commit() for _ in range(count)])
        if kind < 0.7:
            return g.CommitKafkaOffsets([self.kafka_commit() for _ in range(count)])
        group_id, group, member, epoch = self.committer()
        generation = Generation(3, self.pick(("stable", "stable", "syncing")), b"consumer", b"range", member)
        stored = g.StoredMember(member, self.pick((None, b"i")), "", "", 9, 9, ((b"range", b""),))
        joined = g.JoinGroup(1, group_id, member, ["t"], 9, 9, subscription=self.pick((None, Subscription(("t",)))))
        assigned = g.SetMember(1, group_id, member, epoch, [(TOPIC, 0), (TOPIC, self.pick((1, 2)))])
        classic = g.SetClassicGroup(1, group_id, group.classic_index, generation, [], [stored], self.number)
        removed = g.RemoveMember(1, group_id, member, self.number)
        return self.pick((joined, assigned, assigned, classic, removed, g.DeleteGroup(1, group_id, self.number)))

    def committer(self):
        self.number += 1
        group_id = self.pick(GROUPS)
        group = self.cluster.groups.group(group_id) or GroupState()
        member = self.usually(self.pick(sorted(group.members) or MEMBERS), *MEMBERS)
        return group_id, group, member, group.members[member].epoch if member in group.members else 0

    def usually(self, value, *others):
        return value if self.random.random() < 0.85 else self.pick(others)

    def offsets(self):
        """Return the fields of an offset, for partitions that may repeat or not exist."""
        return [
            (TOPIC, self.usually(self.pick((0, 1)), 2, 9), self.number, 3, self.usually(b"", b"x", b"y", b"z" * 900))
            for _ in range(self.pick((1, 1, 3)))
        ]

    def native_commit(self):
        group_id, group, member, epoch = self.committer()
        offsets = []
        for fields in self.offsets():
            current = group.offsets.get(fields[:2])
            offsets.append(g.CommittedOffset(*fields, None if epoch else current.index if current else 0))
        member, seq = self.usually(member, START_MEMBER), self.usually(self.number, 1)
        return g.Commit(group_id, member, self.usually(epoch, 1), seq, self.number, offsets)

    def kafka_commit(self):
        group_id, group, member, epoch = self.committer()
        generation = self.usually(-1 if not len(group.members) else 3 if group.classic else epoch, -1, 2)
        offsets = [g.KafkaOffset(t, p, self.usually(offset, -1, -2), *rest) for t, p, offset, *rest in self.offsets()]
        number, instance = self.usually(self.number, 0), self.usually(None, b"i", b"j")
        return g.KafkaCommit(self.usually(1, 2), number, group_id, member, instance, generation, self.number, offsets)


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(0, 2**32))
def test_the_outcome_is_that_of_a_draft(seed):
    with patch.object(PartitionDraft, "overwrite", return_value=False):
        expected = History(seed).run(40)
    assert History(seed).run(40) == expected


def test_commands_replay_as_in_the_release_that_always_used_a_draft():
    digest = sha256()
    for seed in range(6):
        for reply, _, snapshot in History(seed).run(70):
            digest.update(cbor.encode([reply.code, None if reply.code else reply.unwrap(), snapshot]))
    assert digest.hexdigest()[:16] == "512d8be1bb566050"  # from 0.9.0


def test_an_ordinary_commit_needs_no_draft():
    cluster = History(0).cluster
    cluster.ok(g.CommitKafkaOffsets([g.KafkaCommit(1, 1, b"a", b"", None, -1, 9, [g.KafkaOffset(TOPIC, 0, 5)])]))
    with patch.object(GroupDraft, "__init__", side_effect=AssertionError):
        cluster.ok(g.CommitKafkaOffsets([g.KafkaCommit(1, 2, b"a", b"", None, -1, 9, [g.KafkaOffset(TOPIC, 0, 6)])]))
    assert cluster.entry(0, b"a").offset == 6
