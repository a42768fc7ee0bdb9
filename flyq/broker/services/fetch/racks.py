"""Routes the partitions of a fetch that names its client's rack (C4 to C6)."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.broker.services.context import LogContext
from flyq.broker.services.fetch.ignored_redirects import IgnoredRedirects
from flyq.broker.services.fetch.slots import Location, Redirect, Slot, SlotSet
from flyq.model.errors import FlyqError, LogTruncated, NotLeader, OffsetOutOfRange
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_RACK_LENGTH
from flyq.model.listeners import CLIENT, KAFKA, endpoint_name
from flyq.model.messages.core import NO_EPOCH, FetchPartition, FetchResult
from flyq.model.request import Peer
from flyq.replica.core.follower import Follower
from flyq.replica.follower_view import FollowerView
from flyq.replica.partition import Partition


class RackRouter:
    """A broker redirects the clients of other racks, and serves those of its own as a follower."""

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self._ignored = IgnoredRedirects()

    def locate(self, rack: str, peer: Peer, kafka: bool) -> Location | None:
        """Return where a client is, or None if that makes no difference on this broker."""
        context = self._context
        own = context.image().brokers.get(context.broker_id)
        is_local = own is not None and own.rack == rack
        # A client that relies on forwarding cannot follow a redirect.
        if peer.forward or not 0 < len(rack) <= MAX_RACK_LENGTH or not (is_local or context.follower_reads):
            return None
        return Location(rack, endpoint_name(KAFKA if kafka else CLIENT, peer.listener), is_local, id(peer))

    def as_follower(self, wanted: FetchPartition) -> FollowerView | None:
        """Return the partition if this broker follows it in the client's leader epoch. Raises its refusal (C5)."""
        partition = self._context.partitions.local(PartitionId(wanted.topic_id, wanted.partition))
        if not isinstance(partition, Partition) or not isinstance(role := partition.replica.role, Follower):
            return None
        if role.leader is None or 0 <= wanted.leader_epoch != role.leader_epoch:
            return None
        view = FollowerView(partition, role)
        view.check_read(wanted.offset, wanted.leader_epoch, wanted.last_epoch)
        return view

    def route(self, slots: SlotSet, location: Location) -> None:
        """Redirect or refuse the slots that should not be read here. No pass may be in progress."""
        if location.is_local:
            self._refuse_if_isolated(slots)
            return
        for slot in slots.changed:
            partition, wanted = slot.partition, slot.wanted
            if isinstance(partition, Partition) and slot.error is None and not slot.size:
                try:
                    partition.check_read(wanted.offset, wanted.leader_epoch, wanted.last_epoch)
                except FlyqError as error:
                    slot.error = error
                    continue
                leader, now = partition.replica.leader, partition.now()
                broker = leader.read_replica(wanted.offset, location.rack, location.endpoint, now)
                if broker is None:
                    continue
                if slots.reader.kafka and self._ignored.needs_refresh(location.connection, wanted, now.seconds):
                    slot.error = NotLeader(f"refresh the metadata, and read from broker {broker}")
                else:
                    slot.error = Redirect(broker)

    def before_reply(self, slots: SlotSet) -> None:
        """Give a follower's slots the errors that send their client back to the leader (C5)."""
        self._refuse_if_isolated(slots)
        for slot in slots.changed:
            # A worker can advance the log start offset between the check of a position and its read.
            if isinstance(slot.error, OffsetOutOfRange | LogTruncated) and _is_followed(slot):
                slot.error = NotLeader(f"this follower lacks offset {slot.wanted.offset}")

    def leader_to_return_to(self, slot: Slot) -> int:
        """Return the leader if a Kafka client should be redirected back instead of getting `NotLeader`, or else -1.

        After the error, franz-go and kafka-python find their metadata unchanged, and stay here for many minutes.
        KafkaJS, which sends no leader epoch, rejoins its group and asks this broker again. If a leader changes during
        a redirect, librdkafka can stay at a broker of another rack, and believe that it reads from the leader.
        """
        location, wanted = slot.owner.location, slot.wanted
        if location is None or not slot.owner.reader.kafka:
            return -1
        state = self._context.image().partition(PartitionId(wanted.topic_id, wanted.partition))
        if state is None or state.leader is None or state.leader == self._context.broker_id:
            return -1
        if wanted.leader_epoch == NO_EPOCH:  # unless it was redirected here, its metadata is stale and needs the error
            return state.leader if location.is_local and self._context.follower_reads else -1
        return state.leader if state.leader_epoch == wanted.leader_epoch else -1

    def _refuse_if_isolated(self, slots: SlotSet) -> None:
        """Check idle slots too, because no event reports that the lease or a link has timed out."""
        if self._context.reaches_cluster():
            return
        for slot in slots.all_slots():
            if slot.error is None and slot.partition is not None and _is_followed(slot):
                try:
                    slot.partition.check_read(slot.wanted.offset, slot.wanted.leader_epoch, slot.wanted.last_epoch)
                except FlyqError as error:
                    slot.error, slots.changed[slot] = error, None

    def count(self, slots: Sequence[Slot], results: Sequence[FetchResult]) -> None:
        """Add to the metric of bytes that this broker serves as a follower."""
        for slot, result in zip(slots, results, strict=True):
            if result.size and _is_followed(slot):
                self._context.metrics.follower_sent_bytes.value += result.size


def _is_followed(slot: Slot) -> bool:
    return isinstance(slot.partition, FollowerView)
