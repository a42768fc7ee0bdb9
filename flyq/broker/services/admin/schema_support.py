"""Keeps the validators that need the schema registry from a cluster in which some brokers have none."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from flyq.broker.services.context import ClusterContext
from flyq.model.errors import FlyqError, InvalidConfig, UnsupportedVersion
from flyq.replica.peers.calls import Method
from flyq.security.validation.validators import schema_rules

_CALL_SECONDS = 2.0
_NO_TOPIC = msgspec.msgpack.encode([0, 0])
"""A read that a broker with a registry answers at once, with another error than one without."""


async def require_schema_support(context: ClusterContext, configs: Mapping[str, str]) -> None:
    """Raise `InvalidConfig` if canonical `configs` have a rule for which a running broker would reject every write."""
    rules, calls = schema_rules(configs.get("validators", "")), context.peer_calls
    if not rules or calls is None:
        return

    async def is_too_old(broker_id: int) -> bool:
        try:
            await calls.call(broker_id, Method.READ_SCHEMAS, _NO_TOPIC, (), timeout=_CALL_SECONDS)
        except FlyqError as error:
            return isinstance(error, UnsupportedVersion)
        return False

    brokers = context.image().brokers.values()
    others = sorted(it.broker_id for it in brokers if it.broker_id != context.broker_id and not it.fenced)
    for broker_id, is_old in zip(others, await asyncio.gather(*map(is_too_old, others)), strict=True):
        if is_old:
            raise InvalidConfig(f"validators: the release of broker {broker_id} lacks {rules[0]}; finish the upgrade")
