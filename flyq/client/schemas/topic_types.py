"""Asks a registry which record types a topic has."""

from __future__ import annotations

from typing import Any

from flyq.client.decoder_outages import NO_REGISTRY
from flyq.client.schemas.cache import Registered, parse_response
from flyq.client.schemas.registry import Registry
from flyq.model.errors import NotAuthorized, NotRegistered, RegistryRefused, RegistryUnavailable
from flyq.schema.record_types import Names, type_names, types_of_subjects


async def registered_types(registry: Registry, subject: str, topic: str, model: type) -> list[Names]:
    """Return the types of the topic's subject or, without that, those after which subjects are named."""
    listed = parse_response(await _list(registry, "/schemas", {"subjectPrefix": subject}), list[Registered])
    if versions := [each for each in listed if each.subject == subject]:
        return [type_names(each.type, each.schema) for each in versions]
    return types_of_subjects(parse_response(await _list(registry, "/subjects", {}), list[str]), topic, model)


async def _list(registry: Registry, path: str, params: dict[str, str]) -> Any:
    """A registry that serves the record's schema may lack this route, or keep it from the client."""
    try:
        return await registry.request("GET", path, params=params, retry=False)
    except (NotAuthorized, NotRegistered, RegistryRefused):
        return []
    except RegistryUnavailable as error:
        if NO_REGISTRY not in error.details:
            raise
        return []
