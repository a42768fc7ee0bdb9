"""Previews and confirms the changes of settings that delete records."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from flyq.cli.admin.deletion.estimate import Deletion
from flyq.cli.admin.deletion.preview import has_login, in_time, preview_deletions
from flyq.cli.admin.deletion.space_preview import warn_of_ignored_limits
from flyq.cli.admin.previews import show_topic_warnings
from flyq.cli.common.options import confirm
from flyq.cli.common.output import note
from flyq.cli.common.results import error_of
from flyq.model.errors import FlyqError, InvalidConfig, NotAuthorized
from flyq.model.reports.limits import abbreviate
from flyq.model.settings.config_input import normalize_config
from flyq.model.settings.retention_changes import RETENTION_KEYS, Loss, find_losses
from flyq.model.settings.tiered_config import REMOTE_STORAGE, requested_tiering
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE, SHARE_DELAY_MS

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.client.admin.topics import TopicOutcome
    from flyq.client.options import TopicChange, TopicConfigs
    from flyq.model.messages.core import ConfigValue

_KEYS = (*RETENTION_KEYS, SHARE_DELAY_MS, RESTORE_INCOMPLETE)
"""The settings that `find_losses` depends on, besides `REMOTE_STORAGE`, which only a topic can have."""

_Changes = Mapping[str, str | None]
"""New canonical values. None stands for a setting that is reset."""


async def alter_topics(
    client: AdminClient,
    names: Sequence[str],
    values: Mapping[str, str],
    removed: Sequence[str],
    *,
    partitions: int = 0,
    dry_run: bool,
    yes: bool,
) -> dict[str, TopicOutcome]:
    """Preview, confirm and send a change of topics, and return each one's outcome. Raises `FlyqError`."""
    spec: TopicChange = {"set": cast("TopicConfigs", values), "remove": list(removed), "num_partitions": partitions}
    timeout_ms = client.settings.request_timeout_ms
    send = partial(client.admin.alter_topics, dict.fromkeys(names, spec), timeout_ms=timeout_ms, raise_errors=False)
    changes = {**_relevant_changes(values, removed), **_end_of_tiering(values, removed)}
    affected = await _preview_topics(client, names, changes, dry_run=dry_run)
    if not (dry_run or yes) and (partitions or affected):
        checked = await send(validate_only=True)
        if all(outcome.error for outcome in checked.values()):
            return checked
        # After a retriable error, the real request may still succeed.
        affected = [name for name in affected if (error := checked[name].error) is None or error.retriable]
        risk = f"This can delete records of {abbreviate(affected)}. " if affected else ""
        if partitions:
            confirm(f"{risk}Adding partitions changes key routing, and cannot be undone. Add partitions?", yes=False)
        elif affected:
            confirm(f"{risk}Continue?", yes=False)
    outcomes = await send(validate_only=dry_run)
    show_topic_warnings(outcomes.values())
    return outcomes


async def preview_defaults(
    client: AdminClient, values: Mapping[str, str], removed: Collection[str], *, dry_run: bool
) -> None:
    """Print what a change of the cluster-wide defaults deletes from the topics that inherit them."""
    if not (changes := _relevant_changes(values, removed)):
        return
    try:
        topics = await in_time(client, client.admin.describe_topics(None, raise_errors=False))
        deletions = {}
        for name, topic in topics.items():
            own = {key for key, config in topic.configs.items() if config.origin == "topic"}
            inherited = {key: value for key, value in changes.items() if key not in own}
            if not topic.internal and (losses := _losses(topic.configs, inherited, "cluster", {})):
                deletions[name] = Deletion(losses)
        affected = await preview_deletions(client, deletions, show_zero=dry_run)
        warnings = [loss.text for name in affected for loss in deletions[name].losses]
        if await in_time(client, has_login(client)):
            note("only the topics that you may describe were checked for records to delete")
        if None in changes.values():
            note("this preview assumes the built-in defaults; a broker's own log.* settings may delete more or less")
            defaults = await in_time(client, client.admin.describe_cluster_configs())
            warnings += [loss.text for loss in _losses(defaults, changes, "cluster", {})]
    except FlyqError as error:
        warnings = [_cannot_check(error)]
    for warning in dict.fromkeys(warnings):
        note(f"flyq: warning: cluster: {warning}")


async def _preview_topics(client: AdminClient, names: Sequence[str], changes: _Changes, *, dry_run: bool) -> list[str]:
    """Print what the change deletes, and return the topics that will or may lose records."""
    if not changes:
        return []
    resets = None in changes.values()
    try:
        topics = await in_time(client, client.admin.describe_topics(names, raise_errors=False))
        defaults = await in_time(client, client.admin.describe_cluster_configs()) if resets else {}
        deletions = {
            name: Deletion(losses)
            for name, topic in topics.items()
            if not (topic.error or topic.internal) and (losses := _losses(topic.configs, changes, "topic", defaults))
        }
    except FlyqError as failure:
        note(f"flyq: warning: {_cannot_check(failure)}")
        return list(names)
    affected = await preview_deletions(client, deletions, show_zero=dry_run)
    for name, deletion in deletions.items():
        for loss in deletion.losses:
            # Even if nothing goes yet: the command line shows neither a reset's new value nor what compaction deletes.
            if name in affected or dry_run or resets or loss.is_selective:
                note(f"flyq: warning: {name}: {loss.text}")
    for name, topic in topics.items():
        warn_of_ignored_limits(name, topic.configs, changes)
        if isinstance(error := error_of(topic), NotAuthorized):
            note(f"flyq: warning: {name}: {_cannot_check(error)}")
            affected.append(name)
    return affected


def _cannot_check(error: FlyqError) -> str:
    return f"cannot check whether the change deletes records: {error.message}"


def _relevant_changes(values: Mapping[str, str], removed: Collection[str]) -> _Changes:
    try:
        changed = normalize_config({key: value for key, value in values.items() if key in _KEYS})
    except InvalidConfig:  # the broker refuses the change, and says why
        return {}
    return {**{key: None for key in removed if key in _KEYS}, **changed}


def _end_of_tiering(values: Mapping[str, str], removed: Collection[str]) -> _Changes:
    return {REMOTE_STORAGE: "false"} if REMOTE_STORAGE in removed or requested_tiering(values) is False else {}


def _losses(
    current: Mapping[str, ConfigValue], changes: _Changes, origin: str, defaults: Mapping[str, ConfigValue]
) -> list[Loss]:
    """Find the losses from changing the settings at `origin`. A reset one gets its value in `defaults`, if any."""
    before = {key: config.value for key, config in current.items() if key in (*_KEYS, REMOTE_STORAGE)}
    after = dict(before)
    for key, value in changes.items():
        if value is not None:
            after[key] = value
        elif key in defaults:
            after[key] = defaults[key].value
        elif key in current and current[key].origin == origin:
            del after[key]
    return list(find_losses(before, after))
