"""Enforces the table of rights in front of all handlers, for every door alike (`flyq.security.authz.permissions`).

What is not allowed never reaches a handler: a request is refused, or goes on without the items that are not allowed,
and these are answered here. While access control is off, all this costs one look.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeAlias, cast

from msgspec.structs import replace

from flyq.broker.groups.offsets_topic import name_of_id, topic_names
from flyq.broker.native.forwarding.split import cut_payload, joined
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, InvalidRequest, NotAuthorized, UnknownTopicId
from flyq.model.security import ANONYMOUS, CLUSTER, Operation, ResourceKind, SecurityView
from flyq.protocol import apis
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Peer, Reply, Request
from flyq.security.authz.authorizer import Authorizer, covers
from flyq.security.authz.permissions import RIGHTS, Each, Listing, Need, Right

MAX_GRANTED = 100_000
"""Topics that are remembered as allowed, of all principals and APIs together; some 60 bytes each."""

Result: TypeAlias = Reply | Awaitable[Reply | None] | None
Handle: TypeAlias = Callable[[Request], Result]


class RequestAuthorizer:
    """Call it with a request and who handles it. `image`: the newest metadata."""

    def __init__(
        self,
        image: Callable[[], MetadataImage],
        metrics: BrokerMetrics,
        denied: Callable[[Request, FlyqError], None] = lambda request, error: None,
    ) -> None:
        """`denied` hears of every refusal."""
        self._image = image
        self._denied = denied
        self._metrics = metrics
        self._authorizer = Authorizer(lambda: image().security)
        self._granted: dict[tuple[str, tuple[Operation, ...], int], set[int]] = {}
        self._granted_by: SecurityView | None = None
        self._granted_count = 0

    def __call__(self, request: Request, handle: Handle, *, answered_elsewhere: bool = False) -> Result:
        """Raises `NotAuthorized`, or as `handle`. `answered_elsewhere`: by another broker, which judges, too."""
        view = self._image().security
        if not view.enabled:
            return handle(request)
        if view is not self._granted_by or self._granted_count > MAX_GRANTED:
            self._granted, self._granted_by, self._granted_count = {}, view, 0
        peer = request.peer
        granted = self._granted.get((peer.principal, peer.scopes, request.api.key))
        if granted is not None:
            for item in cast(Any, request.message).partitions:
                if item.topic_id not in granted:
                    break
            else:
                return handle(request)
        return self._judge(request, handle, answered_elsewhere)

    def _judge(self, request: Request, handle: Handle, answered_elsewhere: bool) -> Result:
        try:
            right = RIGHTS.get(request.api.key)
            if right is None:
                raise NotAuthorized(f"{request.api.name} is not allowed to anybody: nothing says what it needs")
            self._check_whole(request, right)
            # scopes stay here, and all questions to others need this one
            if answered_elsewhere and not _in_scope(request.peer, Operation.DESCRIBE):
                raise NotAuthorized("the token is not good for looking at the cluster")
        except FlyqError as error:
            self._denied(request, error)
            raise
        if answered_elsewhere:
            return handle(request)
        if right.listing is not None:
            return self._listed(request, right, right.listing, handle)
        if right.each is None:
            return handle(request)
        refused = self._refused_items(request, right.each)
        if refused:
            return self._without(request, right.each, refused, handle)
        if right.each.by_topic and right.whole is None:
            self._remember(request)
        return handle(request)

    def _remember(self, request: Request) -> None:
        """Producing and fetching ask the same again and again: until a rule changes the answer is one look-up."""
        peer = request.peer
        granted = self._granted.setdefault((peer.principal, peer.scopes, request.api.key), set())
        before = len(granted)
        granted.update(item.topic_id for item in cast(Any, request.message).partitions)
        self._granted_count += 1 + len(granted) - before

    def sees(self, peer: Peer, kind: ResourceKind, name: str) -> bool:
        """May it know of this group or user? For handlers that list them."""
        return not self._image().security.enabled or self._allows(peer, Operation.DESCRIBE, kind, name)

    def demand(self, request: Request, needs: Iterable[Need]) -> None:
        """For handlers that know of more than a request names. Raises `NotAuthorized`."""
        error = self._refusal(request.peer, needs) if self._image().security.enabled else None
        if error is not None:
            self._denied(request, error)
            raise error

    # -- decisions ----------------------------------------------------------------------------------------

    def _allows(self, peer: Peer, operation: Operation, kind: ResourceKind, name: str) -> bool:
        """A token may be good for less than its principal."""
        return _in_scope(peer, operation) and self._authorizer.allows(peer.principal, operation, kind, name)

    def _refusal(self, peer: Peer, needs: Iterable[Need]) -> FlyqError | None:
        """Why one of these is not allowed; None = all are."""
        for operation, kind, named in needs:
            name: str | None = name_of_id(self._image(), named) if isinstance(named, int) else named
            if name is None:
                return UnknownTopicId(f"there is no topic of id {named}")
            if not self._allows(peer, operation, kind, name):
                # ids are small numbers: who tries them all must not learn the names of topics that he may not see
                hidden = isinstance(named, int) and not self._allows(peer, Operation.DESCRIBE, kind, name)
                return NotAuthorized(
                    f"{_who(peer, operation)} may not {operation} {kind} {f'of id {named}' if hidden else name[:300]}",
                    {"operation": str(operation), "kind": str(kind)},
                )
        return None

    def _check_whole(self, request: Request, right: Right) -> None:
        peer = request.peer
        if not right.strangers and peer.principal == ANONYMOUS and not self._authorizer.knows_anonymous():
            raise NotAuthorized("this cluster asks who you are: log in first")
        if right.somewhere is not None:
            operation, kind = right.somewhere
            if not (_in_scope(peer, operation) and self._authorizer.somewhere(peer.principal, operation, kind)):
                raise NotAuthorized(f"{_who(peer, operation)} may not {operation} any {kind}")
        error = None if right.whole is None else self._refusal(peer, right.whole(request.message))
        if error is not None:
            raise error

    def _refused_items(self, request: Request, each: Each) -> dict[int, FlyqError]:
        """Place in the list -> why not. Neighbours of one topic are judged once."""
        refused: dict[int, FlyqError] = {}
        before: Any = None
        error: FlyqError | None = None
        for at, item in enumerate(getattr(request.message, each.items)):
            needs = each.needs(item)
            if needs != before:
                before, error = needs, self._refusal(request.peer, needs)
                if error is not None:
                    self._denied(request, error)
            if error is not None:
                refused[at] = error
                self._metrics.item_error(request.api.name, error.code)
        return refused

    # -- requests that are allowed in part ----------------------------------------------------------------

    def _without(self, request: Request, each: Each, refused: Mapping[int, FlyqError], handle: Handle) -> Result:
        """The answer to the rest, with the refusals in their places."""
        message: Any = request.message
        items = getattr(message, each.items)
        places = [at for at in range(len(items)) if at not in refused]
        results = {at: each.refused(items[at], error_fields(error)) for at, error in refused.items()}
        if getattr(message, "acks", None) == 0:
            raise next(iter(refused.values()))  # there is no answer to say it in, so nothing is done

        def whole(reply: Reply) -> Reply:
            given = iter(getattr(reply.message, each.answers))
            merged = [results[at] if at in results else next(given) for at in range(len(items))]
            return replace(reply, message=replace(reply.message, **{each.answers: merged}))

        if not places:
            return Reply(request.api.response(**{each.answers: [results[at] for at in range(len(items))]}))
        changes: dict[str, Any] = {each.items: [items[at] for at in places]}
        payload = request.payload
        if request.api is apis.PRODUCE:
            if sum(item.size for item in items) != len(payload):
                raise InvalidRequest("the sizes of the partitions do not add up to the payload")
            payload = joined(cut_payload(message, payload, places) or [memoryview(bytearray())])
        elif request.api is apis.FETCH:
            changes["max_wait_ms"] = 0  # an error is told at once
        rest = replace(request, message=replace(message, **changes), payload=payload)
        return _then(handle(rest), whole)

    # -- listings -----------------------------------------------------------------------------------------

    def _listed(self, request: Request, right: Right, listing: Listing, handle: Handle) -> Result:
        message: Any = request.message
        peer = request.peer
        if message.topics is None and getattr(message, "partitions", None) is None:
            image = self._image()
            names = list(image.topics) if listing.refused is None else topic_names(image)
            seen = [name for name in names if self._allows(peer, Operation.DESCRIBE, ResourceKind.TOPIC, name)]
            if len(seen) < len(names):
                request = replace(request, message=replace(message, topics=seen))
        result = handle(request)
        if message.topics is not None and listing.refused is not None:
            result = _then(result, lambda reply: self._named(peer, reply, listing))
        if right.operators and not self._allows(peer, Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER):
            result = _then(result, lambda reply: _emptied(reply, right.operators))
        return result

    def _named(self, peer: Peer, reply: Reply, listing: Listing) -> Reply:
        """Whether there is a topic that may not be described, nobody can tell from this."""
        assert listing.refused is not None
        topics = []
        for topic in cast(Any, reply.message).topics:
            error = self._refusal(peer, ((Operation.DESCRIBE, ResourceKind.TOPIC, topic.name),))
            topics.append(topic if error is None else listing.refused(topic.name, error_fields(error)))
        return replace(reply, message=replace(reply.message, topics=topics))


def _in_scope(peer: Peer, operation: Operation) -> bool:
    return not peer.scopes or any(covers(scope, operation) for scope in peer.scopes)


def _who(peer: Peer, operation: Operation) -> str:
    """Whose rights were too few: rules of the principal are no help where it is the token."""
    return peer.principal if _in_scope(peer, operation) else f"this token of {peer.principal}"


def _emptied(reply: Reply, field: str) -> Reply:
    return replace(reply, message=replace(reply.message, **{field: []}))


def _then(result: Result, change: Callable[[Reply], Reply]) -> Result:
    """The result with the reply changed, now or when there is one."""
    if result is None:
        return None
    if isinstance(result, Reply):
        return change(result)
    return _later(result, change)


async def _later(result: Awaitable[Reply | None], change: Callable[[Reply], Reply]) -> Reply | None:
    reply = await result
    return None if reply is None else change(reply)
