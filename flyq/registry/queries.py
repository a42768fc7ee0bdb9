"""Answers to the requests that only read the registry's state. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from flyq.model.messages.registry import LATEST, DescribeSchemasRequest, Query
from flyq.registry.errors import Code
from flyq.registry.records import Version
from flyq.registry.state import RegistryState

DEFAULT_CONTEXT_NAME = "."

Visible = Callable[[str], bool]
"""Returns whether the client may see a subject."""


def require_versions(state: RegistryState, subject: str, *, deleted: bool = False) -> list[Version]:
    """Return a subject's versions. Raises `NotRegistered` if it has none."""
    if not (versions := state.versions(subject, deleted=deleted)):
        raise Code.NO_SUBJECT.error(f"Subject '{subject}' not found.")
    return versions


def require_version(state: RegistryState, subject: str, number: int, *, deleted: bool = False) -> Version:
    """Return a version, whose number may be `LATEST`. Raises `NotRegistered`."""
    found = state.version(subject, number)
    if found is not None and (deleted or not found.deleted):
        return found
    versions = require_versions(state, subject, deleted=deleted)
    if number != LATEST:
        raise Code.NO_VERSION.error(f"Version {number} not found.")
    return versions[-1]


def require_schema(state: RegistryState, request: DescribeSchemasRequest) -> list[Version]:
    """Return the versions that have the request's id or GUID. Raises `NotRegistered` if there are none."""
    if not (uses := state.with_guid(request.guid.lower()) if request.guid else state.uses(request.schema_id)):
        raise Code.NO_SCHEMA.error(f"Schema {request.guid or request.schema_id} not found")
    return uses


def version_fields(version: Version) -> dict[str, Any]:
    """Describe a version in a response."""
    return version.fields() | {"guid": version.guid()} | ({"deleted": True} if version.deleted else {})


def listing(state: RegistryState, request: DescribeSchemasRequest, visible: Visible) -> list[Any]:
    """Return the requested page of a list."""
    subject, deleted = request.subject or "", request.deleted or request.deleted_only
    items: list[Any]
    if request.query is Query.USES:
        uses = [it for it in require_schema(state, request) if (deleted or not it.deleted) and visible(it.subject)]
        items = [{"subject": it.subject, "version": it.version} for it in sorted(uses, key=_position)]
    elif request.query is Query.IDS:
        items = [{"context": DEFAULT_CONTEXT_NAME, "id": it.id} for it in state.with_guid(request.guid.lower())[-1:]]
    elif request.query is Query.VERSIONS:
        versions = require_versions(state, subject, deleted=deleted)
        items = [it.version for it in versions if it.deleted or not request.deleted_only]
    elif request.query is Query.REFERRERS:
        target = require_version(state, subject, request.version or LATEST, deleted=True)
        items = sorted({it.id for it in state.referrers(subject, target.version) if not it.deleted})
    else:
        names = sorted(name for name in state.subjects if name.startswith(request.prefix) and visible(name))
        if request.query is Query.SUBJECTS:
            items = [name for name in names if _is_listed(state, name, request)]
        elif request.query is Query.SUMMARIES:
            summaries = (_summary(state, name, found) for name in names if (found := state.versions(name)))
            items = list(islice(summaries, None if request.limit is None else request.offset + request.limit))
        else:
            start = -1 if request.latest_only else 0
            items = [version for name in names for version in state.versions(name, deleted=deleted)[start:]]
    return items[request.offset :][: request.limit]


def _summary(state: RegistryState, subject: str, versions: list[Version]) -> dict[str, Any]:
    return {
        "subject": subject,
        "type": versions[-1].schema_type,
        "versions": [it.version for it in versions],
        "compatibility": state.config(subject).compatibility_level,
    }


def _position(version: Version) -> tuple[str, int]:
    return version.subject, version.version


def _is_listed(state: RegistryState, subject: str, request: DescribeSchemasRequest) -> bool:
    is_deleted = all(version.deleted for version in state.subjects[subject].values())
    return is_deleted if request.deleted_only else request.deleted or not is_deleted


def setting(state: RegistryState, request: DescribeSchemasRequest) -> object:
    """Return the configuration or mode of a subject or of the registry."""
    subject = request.subject
    needs_own = subject is not None and not request.inherited
    if request.query is Query.CONFIG:
        if needs_own and subject not in state.configs:
            raise Code.NO_CONFIG.error(f"Subject '{subject}' does not have subject-level compatibility configured")
        return state.config(subject)
    if needs_own and subject not in state.modes:
        raise Code.NO_MODE.error(f"Subject '{subject}' does not have subject-level mode configured")
    return {"mode": state.mode(subject)}
