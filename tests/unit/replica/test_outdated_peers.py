"""Peers of 0.9 and 0.10, which register the same feature level as supported releases."""

import logging

import pytest

from flyq.model.releases import UPGRADE_PROCEDURE
from flyq.replica.core.frame_codec import decode_frame, encode_frame
from flyq.replica.core.messages import OK, REWINDS_BITS, PartitionAck, PartitionPush, PeerFrame
from tests.support.replica.partitions import Bench


def push(flush_policy):
    return {"pushes": (PartitionPush(1, 0, 1, 0, -1, -1, 0, 0, 0, 0, 5, flush_policy=flush_policy),)}


def ack(rewinds):
    return {"acks": (PartitionAck(1, 0, 1, rewinds, OK),)}


@pytest.mark.parametrize(
    ("content", "reported"),
    [(push(""), [2, 3]), (ack(1 << REWINDS_BITS | 5), [2, 3]), (push("os"), []), (ack(5), []), ({}, [])],
    ids=["push without a policy", "ack that echoes a policy", "push", "ack", "heartbeat"],
)
async def test_each_outdated_peer_is_logged_once(tmp_path, caplog, content, reported):
    bench = Bench(tmp_path)
    try:
        for seq, sender in enumerate((2, 2, 3, 2, 3), 1):
            head, parts = encode_frame(PeerFrame(sender, 1, seq, 0, **content))
            bench.driver.received(decode_frame(head, b"".join(parts)))
    finally:
        await bench.close()
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert [int(message.split()[1]) for message in errors] == reported
    assert all(UPGRADE_PROCEDURE in message for message in errors)
