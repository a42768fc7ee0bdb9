"""A consumer's positions, prefetched batches and fetch planning. No I/O; time is an argument.

`position` is the next offset to return and `fetch_from` the next to request; prefetched batches lie between them. A
seek changes both and increments `generation`, so that responses to earlier requests are discarded.

Partitions that are caught up wait for records in a `FetchSession`. Those with a backlog, and all on a broker that
grants no session, use full fetches. Planning and delivery visit only the partitions that have changed.

Fetching stops at or near `prefetch_bytes` of data. Requests in flight can add up to twice `fetch_max_bytes` per
broker, and a single batch may exceed any limit. Data of paused partitions counts too, but when other partitions need
the space, that data is discarded, to be refetched later.

The broker converts batches from Kafka's format. Compressing them again would take most of its time, so a consumer asks
for the stored format once it has received a compressed batch.

Batches cover the log contiguously, so a gap between them is reported as corruption.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from flyq.client.cluster.metadata import PartitionView
from flyq.client.consumer.fetch_session import FetchSession, Key
from flyq.client.retry import Backoff
from flyq.client.settings import ConsumerSettings
from flyq.model.errors import CorruptBatch, CorruptLog, FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MIB, UNSENT_BYTE_BUDGET
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST, NEW_SESSION, FetchPartition, FetchRequest, FetchResult
from flyq.records.batch_scan import MAX_OFFSET, scan_run
from flyq.records.header import ALL_FORMATS, CODEC_MASK, HEADER_SIZE, MAGIC, BatchHeader, check_bounds, parse_header

FETCHES_PER_BROKER = 3
"""The maximum number of full fetches in flight to one broker. One normally covers all partitions; the others serve
partitions that become fetchable while the first request waits for data."""

REFUSED_RETRY_SECONDS = 1.0
"""The interval between fetches of a partition that the broker refuses, for example because of an ACL."""
CORRUPT_RETRY_SECONDS = 5.0
"""How long a `CorruptBatch` is raised before the batch is fetched again. It may have been damaged only in transit."""

_NEVER = float("inf")
_RUN_BYTES = 2 * MIB
"""Consecutive batches are buffered together, and freed together, up to this size."""
_MAX_UNTRIMMED_PARTITIONS = 32
"""A request for more partitions than this is *trimmed*: it leaves out partitions that would get no data."""
_CAUGHT_UP_INTERVAL = 0.1
"""Seconds between fetches of caught-up partitions from a broker that grants no session, while other partitions have
enough data to fill every response."""
_MAX_WAIT_DOUBLINGS = 3
_MAX_IDLE_WAIT_MS = 4_000
"""An idle session doubles its wait after each empty response, within these limits, so that it costs the broker little.
"""
_MAX_IDLE_WAIT_WITH_FAILOVER_MS = 1_000
"""The consumer notices a paused or unreachable leader only after the fetch's wait plus `SUSPECT_SECONDS`. With this
limit, that takes about as long as the cluster needs to replace the leader (B5)."""

Leaders = Callable[[TopicPartition], PartitionView | None]


class Reset(NamedTuple):
    """A position that must be looked up: `at` is a timestamp, AT_EARLIEST or AT_LATEST."""

    at: int


RESET_POLICIES = {"earliest": Reset(AT_EARLIEST), "latest": Reset(AT_LATEST), "none": None}


class PartitionState:
    """The position, buffer and fetch state of one partition. `on_change` is told of seeks, pauses and errors.

    Attributes:
        error: Raised once the application has read the records before it, and again until it seeks or skips.
        is_refused: Whether `error` is a broker's refusal. Fetching then continues, and a success clears the error.
        refetch_at: When the batch that caused `error` is fetched again.
        last_retriable_error: The latest retriable error, until a fetch succeeds.
        skip_to: The offset at which the consumer's `skip_corrupt` resumes, or -1 if there is nothing to skip.
        reset: The pending offset lookup, if any.
        moves: The number of seeks and resets. `moved_to` is the target of the latest.
        generation: Incremented by each seek or reset, and whenever the prefetched data is discarded.
        was_reset: Whether the position was reset after an out-of-range offset, a truncation or a topic's recreation.
            In a consumer group, the flag is cleared once the new position has been noted as the offset to commit.
    """

    __slots__ = (
        "_error",
        "_on_change",
        "_paused",
        "_position",
        "attempts",
        "buffered",
        "compacted_offsets",
        "cursor_closer",
        "decoded",
        "fetch_from",
        "follower",
        "generation",
        "high_watermark",
        "in_flight",
        "is_refused",
        "last_epoch",
        "last_retriable_error",
        "log_start",
        "moved_to",
        "moves",
        "position_epoch",
        "ready",
        "refetch_at",
        "reported_end",
        "reset",
        "retry_at",
        "served_by",
        "skip_to",
        "topic_id",
        "tp",
        "was_reset",
    )  # fmt: skip

    def __init__(
        self, tp: TopicPartition, topic_id: int, on_change: Callable[[PartitionState], None] = lambda state: None
    ) -> None:
        self._on_change = on_change
        self.tp = tp
        self.topic_id = topic_id
        self._position = -1
        self.cursor_closer: Callable[[], None] | None = None
        """Stops the open cursor and applies its progress. None if no cursor is open on this partition.

        A *cursor* yields decoded records to the application without updating the position for each one.
        """
        self.moved_to = -1
        self.was_reset = False
        self.compacted_offsets = range(0)
        """The offsets after the last decoded record that hold no records, because of compaction or transactions."""
        self.fetch_from = -1
        self.last_epoch = -1
        """The leader epoch of the last batch fetched, or -1 if none was fetched since the last seek or refetch."""
        self.position_epoch = -1
        """A leader epoch in which the position was valid, sent to detect truncation until `last_epoch` is set (C3)."""
        self.reset: Reset | None = None
        self._paused = False
        self.generation = 0
        self.moves = 0
        self.in_flight = 0
        self.ready: deque[memoryview] = deque()
        """The prefetched data. Each item is a *run* of consecutive batches."""
        self.decoded = 0
        """Bytes of the first run that have been decoded."""
        self.buffered = 0
        self._error: FlyqError | None = None
        self.is_refused = False
        self.refetch_at = _NEVER
        self.skip_to = -1
        self.high_watermark = -1
        self.reported_end = -1
        """The high watermark in the latest response, which can be below `high_watermark` after a leader change."""
        self.served_by: tuple[int, ...] = ()
        """The brokers that have returned batches."""
        self.log_start = -1
        self.attempts = 0
        self.retry_at = 0.0
        self.last_retriable_error: FlyqError | None = None
        self.follower: PartitionView | None = None
        """The broker to which the leader has redirected the consumer, and the leader epoch in which it did (C7)."""

    def is_redirected_to(self, broker: int | None) -> bool:
        return self.follower is not None and self.follower.leader == broker

    def close_cursor(self) -> None:
        """Stop the open cursor, if any, and move the position past the records that it has returned."""
        if (apply := self.cursor_closer) is not None:
            self.cursor_closer = None
            apply()

    @property
    def position(self) -> int:
        self.close_cursor()
        return self._position

    @position.setter
    def position(self, offset: int) -> None:
        self.close_cursor()
        self._position = offset

    @property
    def paused(self) -> bool:
        return self._paused

    @paused.setter
    def paused(self, paused: bool) -> None:
        self._paused = paused
        self._on_change(self)

    @property
    def error(self) -> FlyqError | None:
        return self._error

    @error.setter
    def error(self, error: FlyqError | None) -> None:
        self._error, self.is_refused, self.refetch_at = error, False, _NEVER
        self._on_change(self)

    def move(self, offset: int) -> None:
        """Seek to `offset`, discarding prefetched data, in-flight requests and any error."""
        self.moves += 1
        self.compacted_offsets = range(0)
        self.position = self.moved_to = offset
        self.last_epoch = self.position_epoch = -1
        self.refetch()

    def refetch(self) -> None:
        """Refetch from `position`, discarding prefetched data, in-flight requests and any error."""
        self.fetch_from = self.position
        if self.last_epoch >= 0:
            self.position_epoch = self.last_epoch
        self.last_epoch = -1
        self.reset = None
        self.error = None  # also reports the change
        self.skip_to = -1
        self.generation += 1
        self.in_flight = 0
        self.ready.clear()
        self.buffered = self.decoded = 0
        self.retry_at = 0.0

    def look_up(self, reset: Reset) -> None:
        """Clear the position until `reset` has been resolved to an offset."""
        self.move(-1)
        self.reset = reset

    def event_fields(self) -> dict[str, Any]:
        return {"topic": self.tp.topic, "partition": self.tp.partition}


_Routed = tuple[PartitionState, PartitionView]


class FetchEntry(NamedTuple):
    """A partition of an in-flight fetch, with its generation when the fetch was sent."""

    state: PartitionState
    generation: int


class FetchPlan(NamedTuple):
    request: FetchRequest
    entries: list[FetchEntry]
    trimmed: bool = False
    """Whether `_trim` left out some of the fetchable partitions."""
    session: FetchSession[FetchEntry] | None = None
    """Set for an incremental fetch, which has no `entries`. `number` identifies the request within the session."""
    number: int = 0

    def requested(self) -> list[tuple[FetchEntry, FetchPartition]]:
        """Return the partitions that wait for the response."""
        if self.session is not None:
            return list(self.session.members.values())
        return list(zip(self.entries, self.request.partitions, strict=True))


class FetchState:
    """All partitions of a consumer."""

    def __init__(self, settings: ConsumerSettings, backoff: Backoff) -> None:
        self.partitions: dict[TopicPartition, PartitionState] = {}
        self.unplanned: dict[PartitionState, None] = {}
        """The partitions that the next plan examines, in request order: those that changed, and those that wait for a
        position, a retry, a request slot or the response to a full fetch."""
        self.sessions: list[FetchSession[FetchEntry]] = []
        self.buffered = 0
        self.read_uncommitted = settings.read_uncommitted
        self._settings = settings
        self._reads_stored_format = False
        self._prefers_stored_format = False
        self._refetched_converted: set[TopicPartition] = set()
        self._full_at = settings.prefetch_bytes - (3 * _RUN_BYTES if settings.prefetch_bytes >= 16 * _RUN_BYTES else 0)
        """The buffer size at which fetching stops. A large buffer waits until `_room` allows a whole run, because
        filling the rest would take many small fetches."""
        self._backoff = backoff
        self._in_flight_counts: dict[int, int] = {}
        self._brokers_with_trimmed_fetch: set[int] = set()
        """Brokers with a trimmed request in flight."""
        self._caught_up_due: dict[int, float] = {}
        """By broker, the time at which a trimmed request next includes the caught-up partitions."""
        self._bytes_per_offset = 0.0
        self._round_robin: OrderedDict[PartitionState, None] = OrderedDict()
        """The partitions that may have something to deliver."""
        self._session_of: dict[PartitionState, tuple[FetchSession[FetchEntry], Key]] = {}
        self._opening: set[int] = set()
        """Brokers with a request for a new session in flight."""
        self._lost_sessions: dict[int, int] = {}
        """By broker, the id of a session that the broker may still have. Requesting a new session closes it."""
        self._uncopied: dict[PartitionState, int] | None = None
        """If copying the latest response was deferred, how many of each partition's last runs are slices of it."""

    def assign(self, partitions: Iterable[tuple[TopicPartition, int]], reset: Reset | None) -> None:
        """Replace the assignment with these (partition, topic id) pairs.

        Partitions already assigned keep their state. New ones start at `reset`; if that is None, they need a seek.
        """
        chosen = dict(partitions)
        for tp in [tp for tp in self.partitions if tp not in chosen]:
            self._unassign(tp)
        for tp, topic_id in chosen.items():
            if tp not in self.partitions:
                self.add(tp, topic_id, reset)

    def add(self, tp: TopicPartition, topic_id: int, reset: Reset | None) -> PartitionState:
        """Assign one more partition, replacing any existing state for `tp`, such as that of a deleted topic."""
        if tp in self.partitions:
            self._unassign(tp)
        state = self.partitions[tp] = PartitionState(tp, topic_id, self._changed)
        state.reset = reset
        self._changed(state)
        return state

    def _unassign(self, tp: TopicPartition) -> None:
        state = self.partitions.pop(tp)
        self.move(state, -1)
        self._leave_session(state)
        self.unplanned.pop(state, None)
        self._round_robin.pop(state, None)

    def _changed(self, state: PartitionState) -> None:
        if self.partitions.get(state.tp) is state:
            self.unplanned[state] = self._round_robin[state] = None

    def leaders_changed(self) -> None:
        """Make the next plan check the leaders of the partitions in sessions."""
        self.unplanned.update(dict.fromkeys(self._session_of))

    def move(self, state: PartitionState, offset: int) -> None:
        self._release_buffer(state)
        state.move(offset)

    def refetch(self, state: PartitionState) -> None:
        """Discard the prefetched data, so that it is fetched again. The partition must have a position."""
        self._release_buffer(state)
        state.refetch()

    def look_up(self, state: PartitionState, reset: Reset) -> None:
        self._release_buffer(state)
        state.look_up(reset)

    # -- fetching -----------------------------------------------------------------------------------------

    def plan_fetches(
        self, now: float, leader: Leaders, leaderless: list[PartitionState] | None = None
    ) -> dict[int, FetchPlan]:
        """Update the sessions, and plan at most one full fetch per broker. Call `due_sessions` afterwards.

        Fetchable partitions without a leader are appended to `leaderless`.
        """
        excess = self.buffered - self._full_at
        if excess >= 0 and not self._can_evict_paused(excess):
            return {}
        plans = {
            broker: self._plan(broker, states, now)
            for broker, states in self._route(now, leader, [] if leaderless is None else leaderless).items()
            if broker not in self._brokers_with_trimmed_fetch and self._has_request_slot(broker, states, leader)
        }
        if excess >= 0 and (plans or any(session.is_due for session in self.sessions)):
            self._evict_paused()
        return plans

    def _route(self, now: float, leader: Leaders, leaderless: list[PartitionState]) -> dict[int, list[_Routed]]:
        """Put the fetchable partitions that are caught up into sessions, and return the others by broker."""
        partition_limit = self._settings.max_partition_fetch_bytes
        by_broker: dict[int, list[_Routed]] = defaultdict(list)
        for state in list(self.unplanned):
            if state.in_flight:
                continue  # it keeps its place in the order until it gets data
            if state.paused or state.buffered >= partition_limit or (state.error is not None and not state.is_refused):
                del self.unplanned[state]  # `_changed` adds it again when that condition ends
            elif state.fetch_from >= 0 and state.retry_at <= now:
                view = leader(state.tp)
                if state.follower is not None:
                    if view is not None and view.leader_epoch == state.follower.leader_epoch:
                        view = state.follower
                    else:
                        state.follower = None
                if view is None or view.leader is None:
                    leaderless.append(state)
                elif self.sessions and self._join_session(state, view):
                    del self.unplanned[state]
                    continue
                else:
                    by_broker[view.leader].append((state, view))
            if state in self._session_of:
                self._leave_session(state)
        return by_broker

    def _has_request_slot(self, broker: int, states: Sequence[_Routed], leader: Leaders) -> bool:
        """Whether a request for these partitions may be sent to the broker now.

        A request for only caught-up partitions would occupy a request slot while it waits for records. It may not take
        the broker's last slot while another partition has a full buffer, because that partition needs a slot as soon
        as its buffer has room. The caught-up partitions are then included in that partition's request.
        """
        free = FETCHES_PER_BROKER - self._in_flight_counts.get(broker, 0)
        if free != 1 or any(state.fetch_from < state.high_watermark for state, _ in states):
            return free > 0
        partition_limit = self._settings.max_partition_fetch_bytes
        leaders_of_full_buffers = (
            state.follower or leader(state.tp)
            for state in self.partitions.values()
            if state.buffered >= partition_limit and not state.paused
        )
        return not any(view is not None and view.leader == broker for view in leaders_of_full_buffers)

    def _can_evict_paused(self, excess: int) -> bool:
        """Whether discarding the data of paused partitions would make room in the prefetch buffer."""
        return sum(state.buffered for state in self.partitions.values() if state.paused) > excess

    def _evict_paused(self) -> None:
        """Discard the data of paused partitions until there is room, largest first so that few are refetched."""
        paused = [state for state in self.partitions.values() if state.paused and state.buffered]
        for state in sorted(paused, key=lambda state: state.buffered, reverse=True):
            if self.buffered < self._full_at:
                return
            self.refetch(state)

    def _trim(self, broker: int, states: Sequence[_Routed], room: int, now: float) -> Sequence[_Routed]:
        """Leave out partitions that would get no data because the known backlog of others fills the response."""
        partition_limit, expected = self._settings.max_partition_fetch_bytes, 0.0
        # Aim for more bytes than the response can hold (`room`), because `expected` may be an overestimate.
        enough = min(2 * room, UNSENT_BYTE_BUDGET)
        chosen: list[_Routed] = []
        for state, view in states:
            if (backlog := state.reported_end - state.fetch_from) > 0:
                chosen.append((state, view))
                expected += min(backlog * self._bytes_per_offset, partition_limit)
                if expected >= enough:
                    break
        else:
            return states
        if now < self._caught_up_due.get(broker, 0.0):
            return chosen
        self._caught_up_due[broker] = now + _CAUGHT_UP_INTERVAL
        caught_up = [routed for routed in states if routed[0].fetch_from >= routed[0].reported_end]
        return caught_up + chosen if len(caught_up) + len(chosen) <= MAX_PARTITIONS_PER_REQUEST else states

    def _room(self, *, additional: bool) -> int:
        """Return the `max_bytes` of a request."""
        settings = self._settings
        # An additional request to a broker gets a quarter of the limit, to bound the memory of responses in flight.
        room = settings.fetch_max_bytes // (4 if additional else 1)
        # Request only half of the free buffer space, because a response is copied when it is split by partition.
        return min(room, max((settings.prefetch_bytes - self.buffered) // 2, settings.fetch_max_bytes // 16))

    def _requested(self, state: PartitionState, view: PartitionView) -> FetchPartition:
        return FetchPartition(
            state.topic_id, state.tp.partition, state.fetch_from, self._settings.max_partition_fetch_bytes,
            view.leader_epoch, state.last_epoch, state.position_epoch if state.last_epoch < 0 else -1,
        )  # fmt: skip

    def _request(self, partitions: list[FetchPartition], room: int) -> FetchRequest:
        request = FetchRequest(partitions, self._settings.fetch_max_wait_ms, self._settings.fetch_min_bytes, room)
        request.read_uncommitted = self.read_uncommitted
        if self._reads_stored_format or (self._prefers_stored_format and not self._refetched_converted):
            request.formats = ALL_FORMATS
        return request

    def _plan(self, broker: int, candidates: Sequence[_Routed], now: float) -> FetchPlan:
        room = self._room(additional=bool(self._in_flight_counts.get(broker)))
        states = (
            candidates if len(candidates) <= _MAX_UNTRIMMED_PARTITIONS else self._trim(broker, candidates, room, now)
        )
        trimmed = len(states) < len(candidates)
        states = states[:MAX_PARTITIONS_PER_REQUEST]
        # The broker fills the response in request order. `_move_to_end` rotates that order, so no partition starves.
        request = self._request([self._requested(state, view) for state, view in states], room)
        if broker not in self._opening and self._session_with_room(broker) is None:
            request.session_id, request.session_epoch = self._lost_sessions.get(broker, 0), NEW_SESSION
            if request.session_id:
                # Get the new session at once: after a failure, partitions become fetchable one by one, and all need it.
                request.max_wait_ms = 0
        return FetchPlan(request, [FetchEntry(state, state.generation) for state, _ in states], trimmed)

    def started(self, broker: int, plan: FetchPlan) -> None:
        """Record that a full fetch has been sent."""
        self._in_flight_counts[broker] = self._in_flight_counts.get(broker, 0) + 1
        if plan.trimmed:
            self._brokers_with_trimmed_fetch.add(broker)
        if plan.request.session_epoch == NEW_SESSION:
            self._opening.add(broker)
        for entry in plan.entries:
            entry.state.in_flight += 1

    def finished(self, broker: int, plan: FetchPlan) -> None:
        """Record that a request has completed or failed. Call this before `received` or `failed`."""
        if plan.session is not None:
            plan.session.finished(plan.number)
            return
        self._in_flight_counts[broker] -= 1
        if plan.trimmed:
            self._brokers_with_trimmed_fetch.discard(broker)
        if plan.request.session_epoch == NEW_SESSION:
            self._opening.discard(broker)
        for state, generation in plan.entries:
            if state.generation == generation:
                state.in_flight -= 1

    def redirect(self, state: PartitionState, follower: PartitionView | None) -> None:
        """Send the partition's next fetch to `follower`, or with None to its leader."""
        state.follower = follower
        self._leave_session(state)
        self._changed(state)

    def withdraw_redirected(self, broker: int, plan: FetchPlan) -> None:
        """Stop waiting for the partitions of a full fetch that `broker` follows. Their late results are stale."""
        for index, (state, generation) in enumerate(plan.entries):
            if state.generation == generation and state.is_redirected_to(broker):
                plan.entries[index] = FetchEntry(state, -1)
                state.in_flight -= 1

    # -- sessions -----------------------------------------------------------------------------------------

    def update_session(self, broker: int, plan: FetchPlan, session_id: int) -> None:
        """Apply the `session_id` of a response, after its results."""
        if plan.session is not None:
            if session_id != plan.session.id:
                self.end_session(plan.session, by_broker=True)
        elif plan.request.session_epoch == NEW_SESSION:
            if self._lost_sessions.get(broker) == plan.request.session_id:
                del self._lost_sessions[broker]
            if session_id:
                self.sessions.append(FetchSession(broker, session_id, plan.request.partitions))

    def end_session(self, session: FetchSession[FetchEntry], *, by_broker: bool = False) -> None:
        """Return to full fetches for the session's partitions. Results of its requests in flight no longer match."""
        if session in self.sessions:
            self.sessions.remove(session)
            if not by_broker:
                self._lost_sessions[session.broker] = session.id
            for entry, _ in list(session.members.values()):
                self._leave_session(entry.state)
                self.unplanned[entry.state] = None

    def due_sessions(self) -> list[FetchSession[FetchEntry]]:
        """Return the sessions that need a request, which `start_incremental` builds."""
        return [s for s in self.sessions if s.is_due] if self.buffered < self._full_at else []

    def start_incremental(self, session: FetchSession[FetchEntry], may_fail_over: bool = False) -> FetchPlan:
        """Build a session's next request. `may_fail_over` is whether another broker could replace the leader."""
        changes = session.start()
        request = self._request(changes.partitions, self._room(additional=True))
        request.session_id, request.session_epoch, request.forget = session.id, changes.epoch, changes.forget
        if request.min_bytes <= 1:  # the first record ends the wait, so a longer one delays nothing
            longer = request.max_wait_ms << min(session.empty_responses, _MAX_WAIT_DOUBLINGS)
            limit = _MAX_IDLE_WAIT_WITH_FAILOVER_MS if may_fail_over else _MAX_IDLE_WAIT_MS
            request.max_wait_ms = max(request.max_wait_ms, min(longer, limit))
        return FetchPlan(request, [], session=session, number=changes.number)

    def match(self, plan: FetchPlan, result: FetchResult) -> tuple[FetchEntry, FetchPartition] | None:
        """Return the partition of an incremental fetch's result, unless it was read from an outdated offset."""
        member = None if plan.session is None else plan.session.match(plan.number, result)
        if member is None:
            return None
        (state, generation), requested = member
        if state.generation != generation or state.fetch_from != requested.offset:
            return None
        if result.error:
            self._leave_session(state)  # the broker would repeat the error in every response
        self.unplanned[state] = None
        return member

    def _session_with_room(self, broker: int | None) -> FetchSession[FetchEntry] | None:
        return next((session for session in self.sessions if session.broker == broker and session.has_room), None)

    def _join_session(self, state: PartitionState, view: PartitionView) -> bool:
        """Add the partition to a session of its leader, or update it there. Return False if it needs a full fetch."""
        # Only a full fetch has a result for a partition without new records, and thus shows that a refusal has ended.
        if state.fetch_from < state.reported_end or state.is_refused:
            return False
        key = state.topic_id, state.tp.partition
        session, old_key = self._session_of.get(state, (None, None))
        if session is None or session.broker != view.leader or old_key != key:
            self._leave_session(state)
            if (session := self._session_with_room(view.leader)) is None:
                return False
            self._session_of[state] = session, key
        session.put(FetchEntry(state, state.generation), self._requested(state, view))
        return True

    def _leave_session(self, state: PartitionState) -> None:
        if (found := self._session_of.pop(state, None)) is not None:
            found[0].remove(found[1])

    # -- responses ----------------------------------------------------------------------------------------

    def begin_response(self, frame_size: int) -> None:
        """Prepare for the `received` calls of a response with records.

        An application that keeps up has read a response before the next arrives, so copying is deferred until then.
        At most one partly read response, of an eighth of `prefetch_bytes`, thus stays in memory.
        """
        for state, count in (self._uncopied or {}).items():
            for index in range(-min(count, len(state.ready)), 0):
                state.ready[index] = memoryview(bytes(state.ready[index]))
        self._uncopied = {} if self.buffered <= frame_size <= self._settings.prefetch_bytes // 8 else None

    def received(self, entry: FetchEntry, result: FetchResult, data: memoryview, frame_size: int) -> bool:
        """Buffer one partition's batches from a successful response of `frame_size` bytes.

        A malformed batch sets `error`, which is raised after the batches before it. Returns False for a stale response.
        """
        state = entry.state
        if entry.generation != state.generation:
            return False
        if result.high_watermark > state.high_watermark:  # I7: a new leader may briefly report a lower value
            state.high_watermark = result.high_watermark
        state.reported_end = result.high_watermark
        state.log_start = result.log_start_offset
        state.attempts = 0
        state.last_retriable_error = None
        if state.is_refused:
            state.error, state.skip_to = None, -1
        start = 0
        try:
            while start < len(data):
                start += self._buffer_run(state, data, start, frame_size)
        except CorruptBatch as error:
            state.error = error
        if start:
            self._move_to_end(state)
        return True

    def _buffer_run(self, state: PartitionState, data: memoryview, start: int, frame_size: int) -> int:
        """Buffer the batch at `start` with the batches that continue it, and return their size."""
        expected = state.fetch_from
        remaining = len(data) - start
        if remaining < HEADER_SIZE:
            state.skip_to = expected + 1
            raise CorruptBatch(
                f"{state.tp}: {remaining} trailing bytes at offset {expected} are not a valid batch",
                {"offset": expected, "last_offset": expected},
            )
        header = parse_header(data, start)
        details = {"offset": expected, "last_offset": expected}
        state.skip_to = expected + 1
        try:
            check_bounds(header)
        except CorruptBatch as error:
            raise CorruptBatch(f"{state.tp} at offset {expected}: {error.message}", details) from None
        if header.size > remaining:
            raise CorruptBatch(
                f"{state.tp} at offset {expected}: a batch of {header.size} bytes is truncated to {remaining}", details
            )
        if not header.base_offset <= expected <= header.last_offset:
            if header.base_offset > expected:
                state.skip_to = header.base_offset
                details["last_offset"] = header.base_offset - 1
            raise CorruptBatch(
                f"{state.tp}: requested offset {expected}, but received a batch with offsets {header.base_offset} to "
                f"{header.last_offset}",
                details,
            )
        if header.attributes & CODEC_MASK:
            self._prefers_stored_format = True
        size, next_offset = header.size, header.next_offset
        if size < remaining and next_offset < MAX_OFFSET:
            rest = data[start + size : start + _RUN_BYTES]
            more, next_offset = scan_run(rest, next_offset, MAX_OFFSET, header.leader_epoch)[:2]
            size += more
        run = data[start : start + size]
        # Copy the batches unless they are most of the response: a slice would keep the whole response in memory.
        if self._uncopied is not None and (size * 8 < frame_size * 7 or state in self._uncopied):
            self._uncopied[state] = self._uncopied.get(state, 0) + 1
        elif size * 8 < frame_size * 7:
            run = memoryview(bytes(run))
        state.ready.append(run)
        state.buffered += size
        self.buffered += size
        self._bytes_per_offset = size / (next_offset - header.base_offset)
        state.fetch_from = next_offset
        state.last_epoch = header.leader_epoch
        state.skip_to = -1
        return size

    def failed(self, entry: FetchEntry, error: FlyqError, now: float) -> bool:
        """Schedule a retry, and keep a non-retriable error for the application. Return False if the entry is stale."""
        state = entry.state
        if entry.generation != state.generation:
            return False
        if error.retriable:
            self.postpone(state, error, now)
        elif isinstance(error, CorruptLog) and error.details.get("valid"):  # see `formats.py`
            self._reads_stored_format = True
            self.postpone(state, error, now)
        else:
            self.refused(state, error, now)
            if isinstance(error, CorruptLog):
                next_readable = error.details.get("next")
                state.skip_to = max(next_readable if type(next_readable) is int else 0, state.fetch_from + 1)
        return True

    def refused(self, state: PartitionState, error: FlyqError, now: float) -> None:
        """Make reads raise `error` until a later fetch succeeds."""
        state.error = error
        state.is_refused, state.retry_at = True, now + REFUSED_RETRY_SECONDS

    def postpone(self, state: PartitionState, error: FlyqError, now: float) -> None:
        self._changed(state)
        state.attempts += 1
        state.last_retriable_error = error
        state.retry_at = now + self._backoff.delay(state.attempts)

    def next_retry(self, now: float) -> float:
        """Return the time at which the next backoff ends, or infinity if there is none."""
        return min((s.retry_at for s in self.unplanned if s.retry_at > now), default=_NEVER)

    # -- delivery -----------------------------------------------------------------------------------------

    def next_ready(self) -> PartitionState | None:
        """Return the next unpaused partition, in round-robin order, that has a batch or an error to deliver."""
        while self._round_robin:
            state, _ = self._round_robin.popitem(last=False)
            if (state.ready or state.error is not None) and not state.paused:
                self._round_robin[state] = None
                return state
        return None

    def take(self, state: PartitionState, size: int) -> bool:
        """Mark `size` more bytes of the first run as decoded. Return whether this made room in a full buffer."""
        state.decoded += size
        if state.decoded < len(state.ready[0]):
            return False
        freed = len(state.ready.popleft())
        state.decoded = 0
        state.buffered -= freed
        self.buffered -= freed
        if 0 < self._settings.max_partition_fetch_bytes - state.buffered <= freed:
            self._changed(state)
            return True
        return 0 < self._full_at - self.buffered <= freed

    def refetch_converted(self, state: PartitionState, header: BatchHeader) -> bool:
        """Return to the broker's conversion for a Kafka batch that cannot be decoded. Return False if that is no use.

        The broker splits a large batch, so its parts may stay within `max_decompressed_bytes`.
        """
        if header.magic == MAGIC or not self._prefers_stored_format or state.tp in self._refetched_converted:
            return False
        self._refetched_converted.add(state.tp)
        self.refetch(state)
        return True

    def mark_corrupt(self, state: PartitionState, error: FlyqError, header: BatchHeader) -> None:
        """Record that a batch cannot be decoded. The error stays until a seek, a skip or `retry_corrupt`."""
        self._release_buffer(state)
        state.ready.clear()
        state.buffered = state.decoded = 0
        state.generation += 1
        state.in_flight = 0
        state.error = error
        state.skip_to = max(header.next_offset, state.position + 1)

    def retry_corrupt(self, state: PartitionState, now: float) -> bool:
        """Refetch a corrupt batch if its error has been raised for long enough, and return whether it has.

        Only reads call this, so the error cannot disappear between a read and the application's `skip_corrupt`.
        """
        if not isinstance(state.error, CorruptBatch) or state.is_refused:
            return False
        state.refetch_at = min(state.refetch_at, now + CORRUPT_RETRY_SECONDS)
        if is_due := now >= state.refetch_at:
            self.refetch(state)
        return is_due

    def skip(self, state: PartitionState) -> int:
        """Seek past the corrupt data. Return the new position, or -1 if there is nothing to skip."""
        if not isinstance(state.error, FlyqError) or state.skip_to < 0:
            return -1
        target = state.skip_to
        self.move(state, target)
        return target

    def _release_buffer(self, state: PartitionState) -> None:
        self.buffered -= state.buffered

    def _move_to_end(self, state: PartitionState) -> None:
        """Move a partition that got data to the end of the request order, so that it cannot starve the others."""
        self.unplanned.pop(state, None)
        self._changed(state)
