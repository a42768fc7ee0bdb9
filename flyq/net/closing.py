"""The states through which the broker closes a client connection. No I/O; `net/server.py` performs the actions.

Closing must neither duplicate nor lose writes:

- Writes in flight get their responses first, or the client would resend them.
- Closing a socket with unread data resets it, and the client may then miss those responses. So the connection lingers:
  it stops sending, and reads until the client closes too.
- Writes with acks=0 are never resent, so they are still read and appended ("drained") if the connection closes because
  of a shutdown, a quota or an expired session, or if its TLS stream ends before they were read. They are dropped after
  an error or a revoked login.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from flyq.model import limits

_MAX_LINGER_TIMEOUTS = 4


class Input(Enum):
    """What happens to the bytes that the client sends."""

    SERVED = auto()
    DRAINED = auto()
    """Only writes with acks=0 are served."""
    DISCARDED = auto()
    ENDED = auto()
    """The client has closed its side."""
    CLOSED = auto()


class Output(Enum):
    """Which requests get a response."""

    ALL = auto()
    WRITES = auto()
    NONE = auto()


class State(Enum):
    """A connection's state. Input and output only ever become more restricted."""

    OPEN = Input.SERVED, Output.ALL
    STOPPING_DRAINING = Input.DRAINED, Output.ALL
    STOPPING = Input.DISCARDED, Output.ALL
    STOPPING_AT_EOF = Input.ENDED, Output.ALL
    FAILING_DRAINING = Input.DRAINED, Output.WRITES
    FAILING = Input.DISCARDED, Output.WRITES
    FAILING_AT_EOF = Input.ENDED, Output.WRITES
    LINGERING_DRAINING = Input.DRAINED, Output.NONE
    LINGERING = Input.DISCARDED, Output.NONE
    LINGERING_AT_EOF = Input.ENDED, Output.NONE
    CLOSED = Input.CLOSED, Output.NONE

    def __init__(self, input_: Input, output: Output) -> None:
        # These are not properties, because they are read for every request.
        self.is_open = input_ is Input.SERVED
        self.is_draining = input_ is Input.DRAINED
        self.reads_frames = self.is_open or self.is_draining
        self.responds_to_all = output is Output.ALL
        self.can_send = output is not Output.NONE

    def is_finished(self, queued: int, in_flight: int, writes_in_flight: int) -> bool:
        """Return whether no request is left that closing must wait for."""
        return not (queued or (in_flight if self.responds_to_all else writes_in_flight))


class Event(Enum):
    """Something that happens to a connection."""

    STOP = auto()
    """The connection must close after serving the requests that it has received."""
    STOP_AND_DRAIN = auto()
    """The broker shuts down, and the client writes with acks=0."""
    REFUSE = auto()
    """The connection must close after responding to the requests in flight, and start no other."""
    FAIL = auto()
    """A protocol error, a timeout or the end of a session."""
    FAIL_AND_DRAIN = auto()
    """A quota, an expired session or the end of a TLS stream ends a connection that may have writes with acks=0."""
    EOF = auto()
    """The client sends no more, but may still read."""
    FINISHED = auto()
    """`State.is_finished` holds."""
    FINISHED_AFTER_WRITES = auto()
    """Like `FINISHED`, on a connection that has served a write and can be half-closed."""
    LINGER_ENDED = auto()
    """`keeps_lingering` no longer holds."""
    LOST = auto()
    """The socket is closed."""


class Action(Enum):
    """What the connection must do after a transition."""

    UNTHROTTLE = auto()
    """Stop delaying requests for quotas."""
    DISCARD_INPUT = auto()
    """Release the memory of a partly received frame."""
    DROP_QUEUED = auto()
    """Drop the requests that have not started."""
    KEEP_ONLY_ACKS0 = auto()
    """Like `DROP_QUEUED`, but keep the writes with acks=0."""
    START_QUEUED = auto()
    """Start the queued requests at once, regardless of flow control."""
    REPORT = auto()
    """Send the reason for the failure."""
    LINGER = auto()
    """Close the sending side, and start the linger timer."""
    CLOSE = auto()


class Transition(NamedTuple):
    state: State
    actions: tuple[Action, ...] = ()


_S, _A = State, Action

_NEXT_STATES: dict[Event, dict[State, State]] = {
    Event.STOP: {_S.OPEN: _S.STOPPING},
    Event.STOP_AND_DRAIN: {_S.OPEN: _S.STOPPING_DRAINING},
    Event.REFUSE: {
        _S.OPEN: _S.STOPPING,
        _S.STOPPING_DRAINING: _S.STOPPING,
        _S.FAILING_DRAINING: _S.FAILING,
        _S.LINGERING_DRAINING: _S.LINGERING,
    },
    Event.FAIL: {
        _S.OPEN: _S.FAILING,
        _S.STOPPING_DRAINING: _S.FAILING,
        _S.STOPPING: _S.FAILING,
        _S.STOPPING_AT_EOF: _S.FAILING_AT_EOF,
        _S.FAILING_DRAINING: _S.FAILING,
        _S.LINGERING_DRAINING: _S.LINGERING,
    },
    Event.FAIL_AND_DRAIN: {
        _S.OPEN: _S.FAILING_DRAINING,
        _S.STOPPING_DRAINING: _S.FAILING_DRAINING,
        _S.STOPPING: _S.FAILING,  # after discarded bytes, the start of the next frame is unknown
        _S.STOPPING_AT_EOF: _S.FAILING_AT_EOF,
    },
    Event.EOF: {
        _S.OPEN: _S.STOPPING_AT_EOF,
        _S.STOPPING_DRAINING: _S.STOPPING_AT_EOF,
        _S.STOPPING: _S.STOPPING_AT_EOF,
        _S.FAILING_DRAINING: _S.FAILING_AT_EOF,
        _S.FAILING: _S.FAILING_AT_EOF,
        _S.LINGERING_DRAINING: _S.LINGERING_AT_EOF,
        _S.LINGERING: _S.LINGERING_AT_EOF,
    },
    Event.FINISHED: {
        _S.STOPPING_DRAINING: _S.LINGERING_DRAINING,
        _S.STOPPING: _S.CLOSED,
        _S.STOPPING_AT_EOF: _S.CLOSED,
        _S.FAILING_DRAINING: _S.LINGERING_DRAINING,
        _S.FAILING: _S.CLOSED,
        _S.FAILING_AT_EOF: _S.CLOSED,
        _S.LINGERING_AT_EOF: _S.CLOSED,
    },
    Event.FINISHED_AFTER_WRITES: {
        _S.STOPPING_DRAINING: _S.LINGERING_DRAINING,
        _S.STOPPING: _S.LINGERING,
        _S.STOPPING_AT_EOF: _S.CLOSED,
        _S.FAILING_DRAINING: _S.LINGERING_DRAINING,
        _S.FAILING: _S.LINGERING,
        _S.FAILING_AT_EOF: _S.CLOSED,
        _S.LINGERING_AT_EOF: _S.CLOSED,
    },
    Event.LINGER_ENDED: dict.fromkeys((_S.LINGERING_DRAINING, _S.LINGERING, _S.LINGERING_AT_EOF), _S.CLOSED),
    Event.LOST: dict.fromkeys(State, _S.CLOSED),
}
"""An event leaves a state that is not listed unchanged."""


def transition(state: State, event: Event) -> Transition:
    """Return the next state, and the actions to perform in order after entering it."""
    after = _NEXT_STATES[event].get(state, state)
    discard = (_A.DISCARD_INPUT,) if state.reads_frames and not after.reads_frames else ()
    actions: tuple[Action, ...] = ()
    match event:
        case Event.STOP | Event.STOP_AND_DRAIN:
            actions = (_A.UNTHROTTLE, *discard)
        case Event.REFUSE | Event.FAIL:
            actions = (_A.UNTHROTTLE, *discard, _A.DROP_QUEUED)
        case Event.FAIL_AND_DRAIN:
            actions = (_A.UNTHROTTLE, _A.KEEP_ONLY_ACKS0)
        case Event.EOF:
            actions = discard
        case Event.LOST:
            actions = (_A.UNTHROTTLE, *discard, _A.KEEP_ONLY_ACKS0, _A.START_QUEUED)
        case Event.FINISHED | Event.FINISHED_AFTER_WRITES | Event.LINGER_ENDED if after is not state:
            # A draining connection reports nothing, because the client would discard its unsent acks=0 writes.
            report = (_A.REPORT,) if state in (_S.FAILING, _S.FAILING_AT_EOF) else ()
            actions = (*discard, *report, _A.CLOSE if after is _S.CLOSED else _A.LINGER)
    return Transition(after, actions)


def keeps_lingering(state: State, lingered: float, silent: float) -> bool:
    """Return whether to linger beyond the timeout, because writes with acks=0 are still arriving.

    `lingered` is the seconds since lingering began, and `silent` the seconds for which the client has sent nothing.
    """
    timeout = limits.LINGER_TIMEOUT_MS / 1000
    return state.is_draining and silent < timeout and lingered < _MAX_LINGER_TIMEOUTS * timeout
