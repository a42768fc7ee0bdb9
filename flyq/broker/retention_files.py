"""The files in which a broker keeps its own earlier retention settings, and the current ones of the other brokers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeVar

import msgspec

from flyq.broker.followed_retention import NO_SIZE_LIMIT, OFFSETS, Origin, protective, topic_settings
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, InvalidConfig
from flyq.model.settings.retention_changes import RETENTION_KEYS
from flyq.model.settings.topic_config import canonical_config
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

T = TypeVar("T")

RETENTION_DEFAULTS_FILE = "retention-defaults"
PEER_RETENTION_FILE = "peer-retention"
OFFSETS_RETENTION_FILE = "offsets-retention"
_KINDS = {RETENTION_DEFAULTS_FILE: b"FQRD", PEER_RETENTION_FILE: b"FQPR", OFFSETS_RETENTION_FILE: b"FQOR"}

OriginRows = list[tuple[int, int, dict[str, str]]]


class StoredRetention(NamedTuple):
    """`own` has the broker's own settings that keep records. For `harmless`, see `followed_settings`."""

    own: dict[str, str]
    origins: dict[int, Origin]
    harmless: dict[str, str]


def checked_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the retention settings in canonical form. Raises `InvalidConfig` or `msgspec.ValidationError`."""
    checked = canonical_config({key: settings[key] for key in RETENTION_KEYS if key in settings})
    if OFFSETS in settings:
        checked[OFFSETS] = str(msgspec.convert(settings[OFFSETS], int, strict=False))
    return checked


def origins_of(rows: OriginRows) -> dict[int, Origin]:
    """Raises like `checked_settings`."""
    return {broker: Origin(incarnation, checked_settings(settings)) for broker, incarnation, settings in rows}


class RetentionFiles:
    """Its methods block, and need the data directory's lock."""

    def __init__(self, fs: FileSystem, data_dir: str) -> None:
        self._fs, self._data_dir = fs, data_dir
        self._stored = _contents(StoredRetention({}, {}, {}))

    def read(self) -> StoredRetention:
        """Raises `CorruptState` or `StorageFailed`."""
        own = self._read(RETENTION_DEFAULTS_FILE, lambda it: canonical_config(msgspec.convert(it, dict[str, str])))
        origins, harmless = self._read(PEER_RETENTION_FILE, _parse_peers) or ({}, {})
        offsets = self._read(OFFSETS_RETENTION_FILE, lambda it: msgspec.convert(it, list[tuple[int, int]]))
        for broker, retention_ms in offsets or ():
            origins.setdefault(broker, Origin(0, dict(NO_SIZE_LIMIT))).settings[OFFSETS] = str(retention_ms)
        stored = StoredRetention(own or {}, origins, harmless)
        self._stored = _contents(stored)
        return stored

    def write(self, stored: StoredRetention) -> None:
        """Write the files whose contents have changed. A failure is only logged."""
        for name, contents in _contents(stored).items():
            if contents != self._stored[name]:
                path = f"{self._data_dir}/{name}"
                try:
                    write_checked(self._fs, path, _KINDS[name], contents)
                except OSError as error:  # a broker with a full disk must still start (S7)
                    _log.warning("%s cannot be written: %s", path, error)
                else:
                    self._stored[name] = contents

    def _read(self, name: str, parse: Callable[[object], T]) -> T | None:
        path = f"{self._data_dir}/{name}"
        with translate_os_errors(f"reading {path}", self._data_dir):
            try:
                return parse(read_checked(self._fs, path, _KINDS[name]))
            except FileNotFoundError:
                return None
            except (CorruptState, InvalidConfig, msgspec.ValidationError):
                advice = "check the broker's log.* settings and limits.offsets_retention_ms, then delete the file"
                raise CorruptState(f"{path} is damaged; {advice}") from None


def _parse_peers(contents: object) -> tuple[dict[int, Origin], dict[str, str]]:
    rows, harmless = msgspec.convert(contents, tuple[OriginRows, dict[str, str]])
    return origins_of(rows), harmless


def _contents(stored: StoredRetention) -> dict[str, object]:
    """Brokers that keep no more than the defaults need no file."""
    origins = sorted(stored.origins.items())
    kept = {broker: protective(origin.settings) for broker, origin in origins}
    rows = [(broker, it.incarnation, topic_settings(it.settings)) for broker, it in origins if any(kept.values())]
    return {
        OFFSETS_RETENTION_FILE: [(broker, int(it[OFFSETS])) for broker, it in kept.items() if OFFSETS in it],
        PEER_RETENTION_FILE: [rows, stored.harmless],
        RETENTION_DEFAULTS_FILE: stored.own,
    }
