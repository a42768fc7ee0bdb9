"""Asks a registry which record types a topic has."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeVar

from flyq.client.decoder_outages import NO_REGISTRY
from flyq.client.schemas.registry import Registry
from flyq.model.errors import NotAuthorized, NotRegistered, RegistryRefused, RegistryUnavailable
from flyq.schema.record_types import Names, type_names, types_of_subjects

T = TypeVar("T")


async def registered_types(registry: Registry, subject: str, topic: str, model: type) -> list[Names]:
    """Return the types of the topic's subject or, without that, those after which subjects are named."""
    listed = await _list(registry.versions(subject, retry=False))
    if versions := [each for each in listed if each.subject == subject]:
        return [type_names(each.type, each.schema) for each in versions]
    return types_of_subjects(await _list(registry.subjects(retry=False)), topic, model)


async def _list(request: Awaitable[list[T]]) -> list[T]:
    """A registry that serves the record's schema may lack this route, or keep it from the client."""
    try:
        return await request
    except (NotAuthorized, NotRegistered, RegistryRefused):
        return []
    except RegistryUnavailable as error:
        if NO_REGISTRY not in error.details:
            raise
        return []
