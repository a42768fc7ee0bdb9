"""The metadata state machine that Raft replicates.

An image is an immutable view of all cluster metadata, and a record is one change to it.
`apply` does not raise, whatever the command contains (R6). A malformed, rejected or failed command changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from flyq.metadata.commands import commands as c
from flyq.metadata.commands.commands import decode_command
from flyq.metadata.commands.reply import Reply, error_reply
from flyq.metadata.controller.controller import handle
from flyq.metadata.controller.group_topics import COMMANDS_OVER_GROUPS, has_many_groups
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import Record, TopicDeleted
from flyq.metadata.image.replay import replay_all
from flyq.metadata.snapshot.snapshot import decode_image, encode_image, image_pieces
from flyq.model import cbor
from flyq.model.errors import CorruptState, FlyqError, InvalidRequest, MalformedCbor
from flyq.model.limits import KIB

LARGE_SNAPSHOT_BYTES = 64 * KIB
"""About 2,000 offsets."""
MANY_PARTITIONS = 2_000
"""Visiting this many takes about 10 ms."""
LARGE_COMMAND_BYTES = 8 * KIB
"""About 100 ISR changes."""


def _tags(*kinds: type[msgspec.Struct]) -> tuple[bytes, ...]:
    """Return the first entry of these commands' CBOR maps, which identifies a command without decoding it twice."""
    return tuple(cbor.encode({"type": kind.__struct_config__.tag})[1:] for kind in kinds)


_TAGS_OVER_GROUPS = _tags(*COMMANDS_OVER_GROUPS)
_TAGS_OVER_PARTITIONS = _tags(
    c.RegisterBroker, c.FenceBroker, c.UnfenceBroker, c.SetDiskState, c.DemoteBroker, c.MarkSlow, c.AbandonBrokers
)
_TAGS_LISTING_PARTITIONS = _tags(
    c.AlterIsr, c.Resign, c.ElectPreferred, c.DropReplica, c.AdoptEpochs, c.ReassignPartitions
)


class Outcome(msgspec.Struct, frozen=True):
    """The result of one command: the reply to its proposer, its records, and the images before and after it.

    The two images are the same object if nothing changed.
    """

    reply: Reply
    records: tuple[Record, ...]
    before: MetadataImage
    after: MetadataImage


class MetadataMachine:
    """Implements `flyq.raft.interfaces.StateMachine`. `image` is the state after the last applied command."""

    def __init__(self, cluster_id: str) -> None:
        self.image = MetadataImage(cluster_id)
        self._deleted: dict[int, TopicState] | None = {}
        self._prepared: tuple[int, bytes, Outcome] | None = None
        self._decoded: tuple[bytes, MetadataImage] | None = None

    def take_deleted_topics(self) -> dict[int, TopicState]:
        """Return, by id, the topics whose deletion this machine has applied so far, and stop collecting them.

        A starting broker calls this once to learn which partition directories it may delete. The collected topics are
        local to this broker; they are not replicated state.
        """
        deleted, self._deleted = self._deleted, None
        return deleted or {}

    def preparation(self, index: int, command: bytes) -> Callable[[], None] | None:
        """If the command is slow, return a function that computes its outcome for `apply`, in any thread."""
        image = self.image
        if not _is_slow(image, command):
            return None

        def prepare() -> None:
            self._prepared = index, command, _outcome(image, index, command)

        return prepare

    def apply(self, index: int, command: bytes) -> Outcome:
        """Apply one committed command."""
        before, prepared, self._prepared = self.image, self._prepared, None
        if prepared is not None and prepared[:2] == (index, command) and prepared[2].before is before:
            outcome = prepared[2]
        else:
            outcome = _outcome(before, index, command)
        self.image = outcome.after
        if self._deleted is not None:
            for record in outcome.records:
                if isinstance(record, TopicDeleted):
                    self._deleted[record.topic_id] = before.topics_by_id[record.topic_id]
        return outcome

    def snapshot(self) -> bytes:
        """Return the encoded image."""
        return encode_image(self.image)

    def snapshot_pieces(self) -> Iterable[bytes]:
        """Return `snapshot` in pieces, which are encoded on demand from the current, immutable image."""
        return image_pieces(self.image)

    def restore_preparation(self, data: bytes) -> Callable[[], None] | None:
        """If the snapshot is large, return a function that decodes it for `restore`, in any thread."""
        if len(data) < LARGE_SNAPSHOT_BYTES:
            return None

        def prepare() -> None:
            self._decoded = data, decode_image(data)

        return prepare

    def restore(self, data: bytes, index: int) -> None:
        """Replace the image with a snapshot.

        Raises `CorruptState` and changes nothing unless `data` is a snapshot of this cluster's metadata at `index`.
        """
        decoded, self._decoded = self._decoded, None
        image = decoded[1] if decoded is not None and decoded[0] is data else decode_image(data)
        if image.cluster_id != self.image.cluster_id:
            raise CorruptState(
                f"the metadata snapshot belongs to cluster {image.cluster_id!r}, not to {self.image.cluster_id!r}"
            )
        if image.index > index:
            raise CorruptState(f"the metadata snapshot at index {index} contains changes from index {image.index}")
        if self._deleted is not None and image.index > self.image.index:
            for topic_id in self.image.topics_by_id.keys() - image.topics_by_id.keys():
                self._deleted[topic_id] = self.image.topics_by_id[topic_id]
        self.image = image


def _is_slow(image: MetadataImage, command: bytes) -> bool:
    """Return whether a command may visit too many groups or partitions for the event loop."""
    if command.startswith(_TAGS_OVER_GROUPS, 1):
        return has_many_groups(image)
    return image.partition_count >= MANY_PARTITIONS and (
        command.startswith(_TAGS_OVER_PARTITIONS, 1)
        or (len(command) >= LARGE_COMMAND_BYTES and command.startswith(_TAGS_LISTING_PARTITIONS, 1))
    )


def _outcome(image: MetadataImage, index: int, command: bytes) -> Outcome:
    records, reply = _decide(image, index, command)
    return Outcome(reply, records, image, replay_all(image, index, records) if records else image)


def _decide(image: MetadataImage, index: int, data: bytes) -> tuple[tuple[Record, ...], Reply]:
    try:
        return handle(image, index, decode_command(data))
    except (MalformedCbor, InvalidRequest) as error:
        return (), error_reply(error)
    except (MemoryError, RecursionError):
        raise  # These depend on the host, not on the command, so continuing could make brokers diverge.
    except Exception as error:
        # A bug, but a deterministic one. Rejecting loses one command; raising would stop every broker permanently.
        return (), error_reply(
            FlyqError(f"internal error (a bug in FlyQ); nothing changed: {type(error).__name__}: {error}"[:300])
        )
