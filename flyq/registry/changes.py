"""Decides which records a deletion or a change of a setting writes. No I/O."""

from __future__ import annotations

from itertools import islice
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from flyq.model.limits import MIB
from flyq.model.messages.registry import LATEST, Alteration, AlterSchemasRequest
from flyq.registry import records as r
from flyq.registry.errors import Code
from flyq.registry.queries import require_version, require_versions
from flyq.registry.records import Config, DeletedId, DeletedSubject, Key, Mode, ModeValue, Record, Version
from flyq.registry.restoring import RestoredSchema, restore
from flyq.registry.state import MAX_DELETED_IDS, MAX_ENTRIES, MAX_TOTAL_SIZE, RegistryState
from flyq.registry.submission import check_subject, decode_body
from flyq.schema.definition import Compatibility

Owner = Literal["flyq", "external"]


class Change(NamedTuple):
    """The records to write, and the response once they are committed."""

    records: list[Record]
    response: object


class _OwnerBody(msgspec.Struct):
    owner: Owner


def check_writable(state: RegistryState, subject: str | None) -> None:
    """Raise `RegistryRefused` in a read-only mode."""
    if state.mode(subject) in (Mode.READONLY, Mode.READONLY_OVERRIDE):
        what = "The registry" if subject is None else f"Subject {subject}"
        raise Code.NOT_PERMITTED.error(f"{what} is in read-only mode")


def check_room(state: RegistryState) -> None:
    """Raise `RegistryRefused` if nothing may be added."""
    if state.fullness >= 1:
        raise Code.NOT_PERMITTED.error(
            f"the registry holds at most {MAX_ENTRIES} versions and settings, and {MAX_TOTAL_SIZE // MIB} MiB; delete "
            "some permanently"
        )


def requested_owner(request: AlterSchemasRequest) -> Owner:
    """Decode the body of `SET_OWNER`. Raises `RegistryRefused`."""
    _check_whole_registry(request)
    return decode_body(request.setting.encode(), _OwnerBody, Code.INVALID_CONFIG).owner


def _check_whole_registry(request: AlterSchemasRequest) -> None:
    """With a subject, the request was authorized only for that subject's topic."""
    if request.subject is not None:
        raise Code.NOT_PERMITTED.error(f"'{request.alteration}' applies to the whole registry, not to a subject")


def alter(state: RegistryState, request: AlterSchemasRequest, payload: bytes) -> Change:
    """Decide any alteration but `SET_OWNER`. Raises `NotRegistered` or `RegistryRefused`."""
    subject, alteration, body = request.subject, request.alteration, request.setting.encode()
    if alteration is Alteration.SET_MODE:
        return _set_mode(state, request, body)
    if alteration is Alteration.DELETE_MODE:
        if subject is not None and subject not in state.modes:
            raise Code.NO_SUBJECT.error(f"Subject '{subject}' not found.")
        return Change([Record(Key(r.MODE, subject), None)], {"mode": state.mode(subject)})
    check_writable(state, subject)
    if alteration is Alteration.RESTORE:
        _check_whole_registry(request)
        return Change(restore(state, decode_body(payload, RestoredSchema, Code.INVALID_SCHEMA)), {})
    if alteration is Alteration.SET_CONFIG:
        return _set_config(state, subject, body)
    if alteration is Alteration.DELETE_CONFIG:
        if subject is not None and subject not in state.configs:
            raise Code.NO_SUBJECT.error(f"Subject '{subject}' not found.")
        return Change([Record(Key(r.CONFIG, subject), None)], state.config(subject))
    if request.version is None:
        return _delete_subject(state, subject or "", permanent=request.permanent)
    return _delete_version(state, subject or "", request.version, permanent=request.permanent)


def _check_new_subject(state: RegistryState, subject: str | None) -> None:
    if subject is not None and subject not in state.subjects:
        check_subject(subject)
        check_room(state)


def _set_config(state: RegistryState, subject: str | None, body: bytes) -> Change:
    _check_new_subject(state, subject)
    given = decode_body(body, dict[str, Any], Code.INVALID_CONFIG)
    given = {name: value for name, value in given.items() if value is not None}
    level, normalize = given.pop("compatibility", None), given.pop("normalize", None)
    given.pop("compatibilityLevel", None)  # some clients send back what they have read
    if unsupported := [name for name, value in given.items() if value]:
        raise Code.INVALID_CONFIG.error(f"FlyQ supports compatibility and normalize, but not {unsupported[0][:100]}")
    if not isinstance(normalize, bool | None):
        raise Code.INVALID_CONFIG.error("normalize must be true or false")
    config, response = state.configs.get(subject, Config()), dict[str, object]()
    if normalize is not None:
        config, response["normalize"] = replace(config, normalize=normalize), normalize
    if level is not None or normalize is None:
        if not isinstance(level, str) or level.upper() not in Compatibility.__members__:
            raise Code.INVALID_CONFIG.error(f"Invalid compatibility level. Valid values are {', '.join(Compatibility)}")
        config = replace(config, compatibility_level=Compatibility(level.upper()))
        response["compatibility"] = config.compatibility_level
    return Change([Record(Key(r.CONFIG, subject), config)], response)


def _set_mode(state: RegistryState, request: AlterSchemasRequest, body: bytes) -> Change:
    subject, name = request.subject, decode_body(body, dict[str, Any], Code.INVALID_MODE).get("mode")
    _check_new_subject(state, subject)
    if not isinstance(name, str) or name.upper() not in Mode.__members__:
        raise Code.INVALID_MODE.error(f"Invalid mode. Valid values are {', '.join(Mode)}")
    mode = Mode(name.upper())
    if mode is Mode.IMPORT and state.mode(subject) is not mode and not request.force:
        subjects = state.subjects if subject is None else [subject]
        if any(state.versions(name) for name in subjects):
            raise Code.NOT_PERMITTED.error("Cannot import since found existing subjects; add force=true")
    return Change([Record(Key(r.MODE, subject), ModeValue(mode))], {"mode": mode})


def _delete_subject(state: RegistryState, subject: str, *, permanent: bool) -> Change:
    versions, live = require_versions(state, subject, deleted=True), state.versions(subject)
    if permanent and live:
        raise Code.SUBJECT_NOT_DELETED.error(
            f"Subject '{subject}' was not deleted first before being permanently deleted"
        )
    if not permanent and not live:
        raise Code.SUBJECT_DELETED.error(
            f"Subject '{subject}' was soft deleted. Set permanent=true to delete permanently"
        )
    _check_unreferenced([it for it in state.referrers(subject) if it.subject != subject], subject, permanent=permanent)
    if not permanent:
        # The record replaces the subject's earlier ones, so it must cover their versions too.
        record = Record(Key(r.DELETE_SUBJECT, subject), DeletedSubject(subject, versions[-1].version))
        return Change([record], [version.version for version in live])
    records = [Record(version.key, None) for version in reversed(versions)] + _without_settings(state, subject)
    return Change(_remembering_ids(state, versions) + records, [version.version for version in versions])


def _delete_version(state: RegistryState, subject: str, number: int, *, permanent: bool) -> Change:
    version = require_version(state, subject, number, deleted=permanent or number != LATEST)
    label = f"Subject '{subject}' Version {version.version}"
    if permanent and not version.deleted:
        raise Code.VERSION_NOT_DELETED.error(f"{label} was not deleted first before being permanently deleted")
    if not permanent and version.deleted:
        raise Code.VERSION_DELETED.error(f"{label} was soft deleted. Set permanent=true to delete permanently")
    _check_unreferenced(state.referrers(subject, version.version), subject, permanent=permanent)
    records = [Record(version.key, None if permanent else replace(version, deleted=True))]
    if permanent:
        records = _remembering_ids(state, [version]) + records
    if permanent and len(state.subjects[subject]) == 1:
        records += _without_settings(state, subject)
    return Change(records, version.version)


def _remembering_ids(state: RegistryState, versions: list[Version]) -> list[Record]:
    """Record the ids that end with these versions, so that no import or restore gives them to another schema."""
    keys = {version.key for version in versions}
    ending = {it.id: it for it in versions if all(use.key in keys for use in state.uses(it.id))}
    deleted = [DeletedId(it.id, it.identity, it.guid()) for it in ending.values()]
    forgotten = islice(state.deleted_ids, max(0, len(state.deleted_ids) + len(deleted) - MAX_DELETED_IDS))
    return [Record(key, None) for key in forgotten] + [Record(it.key, it) for it in deleted]


def _check_unreferenced(referrers: list[Version], subject: str, *, permanent: bool) -> None:
    """A soft-deleted schema can still be fetched by its id, so it needs its references until it is gone."""
    for referrer in referrers:
        if permanent or not referrer.deleted:
            raise Code.REFERENCED.error(
                f"One or more references exist to the schema: version {referrer.version} of '{referrer.subject}' "
                f"refers to '{subject}'"
            )


def _without_settings(state: RegistryState, subject: str) -> list[Record]:
    settings = (r.CONFIG, state.configs), (r.MODE, state.modes)
    return [Record(Key(keytype, subject), None) for keytype, values in settings if subject in values]
