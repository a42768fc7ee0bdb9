"""Remembers the `log` settings that keep records, so that a start with an incomplete configuration deletes none."""

from __future__ import annotations

import logging

import msgspec

from flyq.broker.settings import BrokerSettings
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, InvalidConfig
from flyq.model.retention_changes import losses
from flyq.model.topic_config import canonical_config, field_name
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

RETENTION_DEFAULTS_FILE = "retention-defaults"
_KIND = b"FQRD"


def with_remembered_retention(fs: FileSystem, settings: BrokerSettings) -> BrokerSettings:
    """Add the remembered topic defaults that `settings` omits, and remember the result.

    Blocks, and needs the data directory's lock. Raises `CorruptState` or `StorageFailed`.
    """
    path = f"{settings.data_dir}/{RETENTION_DEFAULTS_FILE}"
    with translate_os_errors(f"reading {path}", settings.data_dir):
        stored = _read(fs, path)
    defaults = dict(settings.topic_defaults)
    for key in sorted(stored.keys() - defaults.keys() - settings.explicit_topic_defaults):
        defaults[key] = stored[key]
        _log.warning(
            "log.%s is no longer configured, but stays %s because its default can delete records; set it explicitly",
            *(field_name(key), stored[key]),
        )
    protective = {key: value for key, value in defaults.items() if _keeps_records(key, value)}
    if protective != stored:
        try:
            write_checked(fs, path, _KIND, protective)
        except OSError as error:  # a broker with a full disk must still start (S7)
            _log.warning("%s cannot be written: %s", path, error)
    return msgspec.structs.replace(settings, topic_defaults=defaults)


def _read(fs: FileSystem, path: str) -> dict[str, str]:
    try:
        return canonical_config(msgspec.convert(read_checked(fs, path, _KIND), dict[str, str]))
    except FileNotFoundError:
        return {}
    except (CorruptState, InvalidConfig, msgspec.ValidationError):
        raise CorruptState(f"{path} is damaged; check the broker's log.* settings, then delete the file") from None


def _keeps_records(key: str, value: str) -> bool:
    """Whether the built-in default deletes more than `value` does, in a topic with or without compaction."""
    return any(any(losses({key: value} | own, own)) for own in ({}, {"cleanup.policy": "compact"}))
