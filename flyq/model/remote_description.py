"""The description of a topic that is stored beside the objects of each of its remote logs (U16). No I/O."""

from __future__ import annotations

import hashlib
import re

import msgspec

from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.limits import MIB
from flyq.model.messages.core import Configs, Id, Name, Number

VERSION = 1
MAX_DESCRIPTION_BYTES = 4 * MIB
_HEADER = re.compile(rb"flyq-topic ([0-9]{1,9}) ([0-9a-f]{64})\n")


class DescribedTopic(msgspec.Struct, frozen=True):
    """`configs` are the topic's own settings, and `defaults` those that it inherits from its cluster and its leader.

    `brokers` can take new replicas. `incomplete` marks a topic that is being restored or imported.
    """

    name: Name
    created_ms: int
    partitions: Number
    replication_factor: Number
    brokers: Number
    configs: Configs
    defaults: Configs
    incomplete: bool = False


class Description(msgspec.Struct, frozen=True):
    """What the leader of `leader_epoch` knew at the Raft index `index`."""

    leader_epoch: Id
    index: Id
    topic: DescribedTopic

    @property
    def order(self) -> tuple[int, int]:
        """Orders the descriptions of one log. A forced recovery can lower the index, but raises the epoch."""
        return self.leader_epoch, self.index


def description_names(prefix: str) -> tuple[str, str]:
    """Return the two names under which a log's description is stored in turn."""
    return f"{prefix}/topic-a", f"{prefix}/topic-b"


def encode_description(description: Description) -> bytes:
    body = msgspec.json.encode(description) + b"\n"
    return f"flyq-topic {VERSION} {hashlib.sha256(body).hexdigest()}\n".encode() + body


def decode_description(data: bytes, path: str) -> Description:
    """Raises `CorruptState` or `UnsupportedVersion`, with `path` in the message."""
    header = _HEADER.match(data)
    if header is None or hashlib.sha256(body := data[header.end() :]).hexdigest().encode() != header[2]:
        raise CorruptState(f"{path} is damaged")
    if int(header[1]) != VERSION:
        raise UnsupportedVersion(f"{path} has format {int(header[1])}; upgrade FlyQ to read it")
    try:
        return msgspec.json.decode(body, type=Description)
    except (msgspec.DecodeError, RecursionError) as error:
        raise CorruptState(f"{path} is invalid: {error}") from None
