"""Remembers the `log` settings that keep records, so that a start with an incomplete configuration deletes none.

A broker also takes those that it omits from the other brokers, when it starts and whenever one of them has started.
A DESCRIBE_RETENTION request has the body `[]`. Its response is `[complete, {topic setting: value}]`, where `complete`
is false while the responder has yet to ask the others itself.

`limits.offsets_retention_ms`, which responses have as `offsets.retention.ms`, is taken only while another broker sets
it, because removing it from every broker has always restored the default. So a broker reports only its configured
value, and remembers only those of the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.settings import BrokerSettings
from flyq.host.filesystem import Buffer, FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import CorruptState, FlyqError, InvalidConfig
from flyq.model.limits import OFFSETS_RETENTION_MS
from flyq.model.retention_changes import RETENTION_KEYS, losses
from flyq.model.topic_config import canonical_config, field_name
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

RETENTION_DEFAULTS_FILE = "retention-defaults"
_KIND = b"FQRD"
OFFSETS_RETENTION_FILE = "offsets-retention"
_OFFSETS_KIND = b"FQOR"
_OFFSETS_KEY = "offsets.retention.ms"
_TAKEN = "is not configured, and takes another broker's value"
_CALL_SECONDS = 1.0
_RETRY_SECONDS = 0.2
_FOLLOW_SECONDS = 0.5
_KEEP_ALL = {"cleanup.policy": "", "retention.strategy": "none"}
"""Two values of these settings can each delete what the other keeps, as `delete` and `compact` do."""


class _Response(NamedTuple):
    complete: bool
    values: dict[str, str]
    offsets_retention_ms: int


class RetentionDefaults:
    """A broker's topic defaults, with the settings that it omits but needs in order to keep records."""

    def __init__(self, fs: FileSystem, settings: BrokerSettings) -> None:
        self.values = dict(settings.topic_defaults)
        """Updated in place."""
        self.offsets_retention_ms = settings.offsets_retention_ms
        self._fs, self._settings = fs, settings
        self._path = f"{settings.data_dir}/{RETENTION_DEFAULTS_FILE}"
        self._offsets_path = f"{settings.data_dir}/{OFFSETS_RETENTION_FILE}"
        self._peer_offsets_ms: dict[int, int] = {}
        """By broker, the retention of offsets that it last reported, if that is above the default."""
        self._stored_offsets_ms: dict[int, int] = {}
        self._configured = settings.explicit_topic_defaults.union(settings.topic_defaults)
        self._complete = False
        self._is_new = False
        """Whether the broker has no partitions yet, so that no value can delete records that its default has kept."""
        self._known: dict[int, int] = {}
        """By broker, the incarnation whose complete settings this one has received."""

    def load(self, *, has_partitions: bool) -> None:
        """Add the remembered settings, and remember the result.

        Blocks, and needs the data directory's lock. Raises `CorruptState` or `StorageFailed`.
        """
        with translate_os_errors(f"reading {self._path}", self._settings.data_dir):
            stored = _read(self._fs, self._path)
            self._stored_offsets_ms = _read_offsets_retention(self._fs, self._offsets_path)
        self._keep_offsets(self._stored_offsets_ms, "is not configured, but stays")
        omitted = {key: value for key, value in stored.items() if key not in self._configured}
        self._add(omitted, "is no longer configured, but stays")
        if self._protective() != stored:
            self._store()
        self._is_new = not has_partitions

    async def inherit(self, calls: Calls | None, image: Callable[[], MetadataImage]) -> None:
        """Add the other brokers' settings. Call it after registering, and before serving partitions.

        Waits until one broker with complete settings, or every unfenced one, has responded.
        """
        if calls is None:
            return
        responses = await self._ask(calls, image(), image().brokers)
        while self._unknown(image()) - responses.keys() and not any(it.complete for it in responses.values()):
            await asyncio.sleep(_RETRY_SECONDS)
            responses |= await self._ask(calls, image(), self._unknown(image()))
        if self._adopt(responses, image().brokers):
            await asyncio.to_thread(self._store)
        self._complete = True
        self._is_new = False

    async def follow(self, calls: Calls, image: Callable[[], MetadataImage], on_change: Callable[[], None]) -> None:
        """Until cancelled, add the settings of each broker that has started since it last responded."""
        while True:
            await asyncio.sleep(_FOLLOW_SECONDS)
            responses = await self._ask(calls, image(), self._unknown(image()))
            if self._adopt(responses, image().brokers):
                on_change()
                await asyncio.to_thread(self._store)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle DESCRIBE_RETENTION."""
        values = self._protective() | {_OFFSETS_KEY: str(self._settings.offsets_retention_ms)}
        return cbor.encode([self._complete, values]), ()

    def _unknown(self, image: MetadataImage) -> set[int]:
        """Return the other unfenced brokers that have not given complete settings in their current incarnation."""
        return {
            peer
            for peer, broker in image.brokers.items()
            if peer != self._settings.broker_id and not broker.fenced and self._known.get(peer) != broker.incarnation
        }

    async def _ask(self, calls: Calls, image: MetadataImage, peers: Iterable[int]) -> dict[int, _Response]:
        """Return the responses of those `peers` that give one in time."""
        responses: dict[int, _Response] = {}

        async def ask(peer: int) -> None:
            try:
                body, _ = await calls.call(peer, Method.DESCRIBE_RETENTION, cbor.encode([]), timeout=_CALL_SECONDS)
                responses[peer] = _parse_response(body)
            except (FlyqError, msgspec.ValidationError) as error:
                _log.debug("broker %d did not report its retention: %s", peer, error)
                return
            if responses[peer].complete:
                self._known[peer] = image.brokers[peer].incarnation

        await asyncio.gather(*(ask(peer) for peer in peers if peer != self._settings.broker_id))
        return dict(sorted(responses.items()))

    def _adopt(self, responses: Mapping[int, _Response], brokers: Collection[int]) -> bool:
        """For each omitted setting, take the value that keeps the most. Return whether any has changed."""
        safest = dict(self.values)
        for response in responses.values():
            for key, value in response.values.items():
                own = {key: safest[key]} if key in safest else {}
                if key not in self._configured and _keeps_more({key: value}, own):
                    safest[key] = value if self._is_new and not own else _KEEP_ALL.get(key, value)
        changed = {key: value for key, value in safest.items() if value != self.values.get(key)}
        self._add(changed, _TAKEN)
        reported = {peer: response.offsets_retention_ms for peer, response in responses.items()}
        known = self._peer_offsets_ms | reported
        longer = {peer: ms for peer, ms in known.items() if peer in brokers and ms > OFFSETS_RETENTION_MS}
        if longer == self._peer_offsets_ms:
            return bool(changed)
        self._keep_offsets(longer, _TAKEN)
        return True

    def _keep_offsets(self, by_peer: dict[int, int], action: str) -> None:
        """Take the longest of the other brokers' retentions of offsets, unless this broker has configured one."""
        self._peer_offsets_ms = by_peer
        retention_ms = max(by_peer.values(), default=OFFSETS_RETENTION_MS)
        settings = self._settings
        is_configured = settings.explicit_offsets_retention or settings.offsets_retention_ms != OFFSETS_RETENTION_MS
        if is_configured or retention_ms == self.offsets_retention_ms:
            return
        self.offsets_retention_ms = retention_ms
        if by_peer:
            _log.warning(
                "limits.offsets_retention_ms %s %d because its default can delete offsets; set it explicitly",
                *(action, retention_ms),
            )
        else:
            _log.info("limits.offsets_retention_ms returns to its default, because no broker sets a longer one")

    def _add(self, values: Mapping[str, str], action: str) -> None:
        for key, value in sorted(values.items()):
            self.values[key] = value
            _log.warning(
                "log.%s %s %s because its default can delete records; set it explicitly",
                *(field_name(key), action, value or '""'),
            )

    def _protective(self) -> dict[str, str]:
        return {key: value for key, value in self.values.items() if _keeps_more({key: value}, {})}

    def _store(self) -> None:
        offsets_ms = self._peer_offsets_ms
        try:
            write_checked(self._fs, self._path, _KIND, self._protective())
            if offsets_ms != self._stored_offsets_ms:
                write_checked(self._fs, self._offsets_path, _OFFSETS_KIND, sorted(offsets_ms.items()))
                self._stored_offsets_ms = offsets_ms
        except OSError as error:  # a broker with a full disk must still start (S7)
            _log.warning("%s cannot be written: %s", self._path, error)


def _parse_response(body: bytes) -> _Response:
    complete, values = msgspec.convert(cbor.decode(body), tuple[bool, dict[str, str]])
    offsets_ms = msgspec.convert(values.get(_OFFSETS_KEY, 0), int, strict=False)
    return _Response(complete, {key: values[key] for key in RETENTION_KEYS if key in values}, offsets_ms)


def _read(fs: FileSystem, path: str) -> dict[str, str]:
    try:
        return canonical_config(msgspec.convert(read_checked(fs, path, _KIND), dict[str, str]))
    except FileNotFoundError:
        return {}
    except (CorruptState, InvalidConfig, msgspec.ValidationError):
        raise CorruptState(f"{path} is damaged; check the broker's log.* settings, then delete the file") from None


def _read_offsets_retention(fs: FileSystem, path: str) -> dict[int, int]:
    try:
        return dict(msgspec.convert(read_checked(fs, path, _OFFSETS_KIND), list[tuple[int, int]]))
    except FileNotFoundError:
        return {}
    except (CorruptState, msgspec.ValidationError):
        raise CorruptState(f"{path} is damaged; check limits.offsets_retention_ms, then delete the file") from None


def _keeps_more(settings: dict[str, str], other: dict[str, str]) -> bool:
    """Whether `other` deletes records that `settings` keep, in a topic with or without compaction."""
    return any(any(losses(settings | own, other | own)) for own in ({}, {"cleanup.policy": "compact"}))
