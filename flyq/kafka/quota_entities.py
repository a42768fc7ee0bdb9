"""Translates quotas to and from Kafka's entities and keys, and matches Kafka's filters. No I/O.

A subject is FlyQ's name for an entity: a string such as `User:ann`, `client:ID` or `User:ann/client:ID`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from flyq.kafka.tables import quotas as t
from flyq.model import quota_subjects as subjects
from flyq.model.errors import InvalidRequest, UnsupportedVersion
from flyq.model.security import ANONYMOUS, EVERY_USER, MIN_QUOTAS, USER_PREFIX, check_user_name, user_principal

Entity: TypeAlias = dict[str, str | None]
"""A Kafka quota entity: a name for each entity type. None stands for the default user or client id."""

LIMITS = {"producer_byte_rate": "bytes_in_per_second", "consumer_byte_rate": "bytes_out_per_second"}
"""The name of the FlyQ limit for each supported Kafka quota key."""
_UNSUPPORTED = {
    "request_percentage": "requests_per_second",
    "controller_mutation_rate": "partitions",
    "connection_creation_rate": "connections",
}
"""Kafka's quota keys that FlyQ cannot enforce, each with the most similar FlyQ limit."""
_USER, _CLIENT, _IP = "user", "client-id", "ip"
_ANONYMOUS = "ANONYMOUS"
_EXACT, _DEFAULT, _ANY = range(3)
_MAX_RATE = 2**62


def to_subject(parts: Sequence[t.EntityPart]) -> str:
    """Convert a Kafka entity to a FlyQ quota subject. Raises `InvalidRequest` or `InvalidName`."""
    entity = {part.entity_type: part.entity_name for part in parts}
    if _IP in entity:
        raise InvalidRequest(
            "FlyQ cannot limit the connection rate of an IP address; to limit its open connections, run "
            "`flyq admin quotas alter address:ADDRESS -l connections=N`"
        )
    if not entity or len(entity) < len(parts) or entity.keys() - {_USER, _CLIENT}:
        raise InvalidRequest(f"a quota entity must have one {_USER}, one {_CLIENT}, or one of each")
    principal = client = None
    if _USER in entity:
        if (user := entity[_USER]) is None:
            principal = subjects.DEFAULT
        else:
            principal = ANONYMOUS if user == _ANONYMOUS else user_principal(check_user_name(user))
    if _CLIENT in entity:
        client_id = entity[_CLIENT]
        client = subjects.EVERY_CLIENT if client_id is None else subjects.escape_client_id(client_id)
    return subjects.canonical_subject(subjects.join_subject(principal, client))


def to_entity(subject: str) -> Entity | None:
    """Convert a quota subject to a Kafka entity. Return None for an address, whose limits Kafka cannot express."""
    if subject.startswith(subjects.ADDRESS):
        return None
    principal, client = subjects.split_subject(subject)
    entity: Entity = {}
    if principal is not None:
        special = {subjects.DEFAULT: None, EVERY_USER: None, ANONYMOUS: _ANONYMOUS}
        entity[_USER] = special.get(principal, principal.removeprefix(USER_PREFIX))
    if client is not None:
        entity[_CLIENT] = None if client == subjects.EVERY_CLIENT else subjects.unescape_client_id(client)
    return entity


def to_limits(changes: Sequence[t.QuotaChange]) -> tuple[dict[str, int], list[str]]:
    """Return the FlyQ limits to set, and the names of those to remove. Raises `InvalidRequest`."""
    if len({change.key for change in changes}) < len(changes):
        raise InvalidRequest("a quota key is given more than once")
    removed = [LIMITS[change.key] for change in changes if change.remove and change.key in LIMITS]
    return dict(_limit(change.key, change.value) for change in changes if not change.remove), removed


def _limit(key: str, value: float) -> tuple[str, int]:
    if key in _UNSUPPORTED:
        raise InvalidRequest(
            f"FlyQ cannot enforce {key}; the most similar limit is {_UNSUPPORTED[key]} in `flyq admin quotas`"
        )
    if key not in LIMITS:
        raise InvalidRequest(f"unknown quota key {key[:100]!r}; valid keys: {', '.join(LIMITS)}")
    minimum = MIN_QUOTAS[LIMITS[key]]
    if not minimum <= value <= 2**63 or value != math.floor(value):
        raise InvalidRequest(f"{key} must be a 64-bit integer of at least {minimum}, not {value:g}")
    return LIMITS[key], min(int(value), _MAX_RATE)  # Long.MAX_VALUE is the usual way to write "unlimited"


def entity_filter(components: Iterable[t.FilterComponent], strict: bool) -> Callable[[Entity], bool]:
    """Build a predicate for a filter. Raises `InvalidRequest`, or `UnsupportedVersion` for an unknown entity type."""
    types, names = set[str](), {}
    for component in components:
        kind = component.entity_type
        if not kind or kind in types:
            raise InvalidRequest("each filter component needs an entity type, and no type may be repeated")
        if kind not in (_USER, _CLIENT, _IP):
            raise UnsupportedVersion(f"unknown entity type {kind[:100]!r}")
        if component.match_type not in (_EXACT, _DEFAULT, _ANY):
            raise InvalidRequest(f"unknown match type {component.match_type}")
        if (component.match_type == _EXACT) == (component.match is None):
            raise InvalidRequest("an exact match needs a name, and other match types must not have one")
        types.add(kind)
        if component.match_type != _ANY:
            names[kind] = component.match
    if _IP in types and len(types) > 1:
        raise InvalidRequest(f"{_IP} cannot be combined with {_USER} or {_CLIENT}")
    return lambda entity: (
        (entity.keys() == types if strict else entity.keys() >= types) and entity.items() >= names.items()
    )
