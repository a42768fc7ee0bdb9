"""Remembers the `log` settings that keep records, so that a start with an incomplete configuration deletes none.

A new or wiped broker takes them from the others. A DESCRIBE_RETENTION request has the body `[]`. Its response is
`[complete, {topic setting: value}]`, where `complete` is false while the responder has yet to ask the others itself.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.settings import BrokerSettings
from flyq.host.filesystem import Buffer, FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import CorruptState, FlyqError, InvalidConfig, UnsupportedVersion
from flyq.model.retention_changes import RETENTION_KEYS, losses
from flyq.model.topic_config import canonical_config, field_name
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

RETENTION_DEFAULTS_FILE = "retention-defaults"
_KIND = b"FQRD"
_CALL_SECONDS = 1.0
_RETRY_SECONDS = 0.2


class RetentionDefaults:
    """A broker's topic defaults, with the settings that it omits but needs in order to keep records."""

    def __init__(self, fs: FileSystem, settings: BrokerSettings) -> None:
        self.values = dict(settings.topic_defaults)
        """Updated in place, and only before the broker serves partitions."""
        self._fs, self._settings = fs, settings
        self._path = f"{settings.data_dir}/{RETENTION_DEFAULTS_FILE}"
        self._complete = False

    def load(self, *, has_partitions: bool) -> None:
        """Add the remembered settings, and remember the result.

        Blocks, and needs the data directory's lock. Raises `CorruptState` or `StorageFailed`.
        """
        with translate_os_errors(f"reading {self._path}", self._settings.data_dir):
            stored = _read(self._fs, self._path)
        self._add_omitted(stored, "is no longer configured, but stays")
        if self._protective() != stored:
            self._store()
        self._complete = has_partitions  # `inherit` ran before the first one was created

    async def inherit(self, calls: Calls | None, image: Callable[[], MetadataImage]) -> None:
        """On a broker without partitions, add the other brokers' settings. Call it after registering.

        Waits until one broker with complete settings, or every unfenced one, has responded.
        """
        if self._complete or calls is None:
            return
        responses: dict[int, tuple[bool, dict[str, str]]] = {}

        async def ask(peer: int) -> None:
            try:
                body, _ = await calls.call(peer, Method.DESCRIBE_RETENTION, cbor.encode([]), timeout=_CALL_SECONDS)
                complete, values = msgspec.convert(cbor.decode(body), tuple[bool, dict[str, str]])
                responses[peer] = complete, {key: values[key] for key in RETENTION_KEYS if key in values}
            except UnsupportedVersion:  # a release up to 0.4.0
                responses[peer] = False, {}
            except (FlyqError, msgspec.ValidationError) as error:
                _log.debug("broker %d did not report its retention: %s", peer, error)

        def missing() -> set[int]:
            return image().brokers.keys() - responses.keys() - {self._settings.broker_id}

        await asyncio.gather(*map(ask, missing()))
        while missing() - image().fenced and not any(complete for complete, _ in responses.values()):
            await asyncio.sleep(_RETRY_SECONDS)
            await asyncio.gather(*map(ask, missing()))
        safest: dict[str, str] = {}
        for _, (_, values) in sorted(responses.items()):
            for key, value in values.items():
                if key not in safest or _keeps_more({key: value}, {key: safest[key]}):
                    safest[key] = value
        if self._add_omitted(safest, "is not configured, and takes another broker's value"):
            await asyncio.to_thread(self._store)
        self._complete = True

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle DESCRIBE_RETENTION."""
        return cbor.encode([self._complete, self._protective()]), ()

    def _add_omitted(self, values: Mapping[str, str], action: str) -> bool:
        omitted = sorted(values.keys() - self.values.keys() - self._settings.explicit_topic_defaults)
        for key in omitted:
            self.values[key] = values[key]
            _log.warning(
                "log.%s %s %s because its default can delete records; set it explicitly",
                *(field_name(key), action, values[key]),
            )
        return bool(omitted)

    def _protective(self) -> dict[str, str]:
        return {key: value for key, value in self.values.items() if _keeps_more({key: value}, {})}

    def _store(self) -> None:
        try:
            write_checked(self._fs, self._path, _KIND, self._protective())
        except OSError as error:  # a broker with a full disk must still start (S7)
            _log.warning("%s cannot be written: %s", self._path, error)


def _read(fs: FileSystem, path: str) -> dict[str, str]:
    try:
        return canonical_config(msgspec.convert(read_checked(fs, path, _KIND), dict[str, str]))
    except FileNotFoundError:
        return {}
    except (CorruptState, InvalidConfig, msgspec.ValidationError):
        raise CorruptState(f"{path} is damaged; check the broker's log.* settings, then delete the file") from None


def _keeps_more(settings: dict[str, str], other: dict[str, str]) -> bool:
    """Whether `other` deletes records that `settings` keep, in a topic with or without compaction."""
    return any(any(losses(settings | own, other | own)) for own in ({}, {"cleanup.policy": "compact"}))
