"""The record format of `__consumer_offsets`, stated independently of the broker's encoder."""

from __future__ import annotations

from flyq.model import cbor


def encode_key(group, topic_id, partition):
    return cbor.encode([1, group, topic_id, partition])


def encode_value(e):
    return e and cbor.encode([1, e.offset, e.leader_epoch, e.metadata, e.time_ms, e.member, e.seq, e.index])
