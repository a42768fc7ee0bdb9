"""Gives a broker the retention settings that it omits, so that an incomplete configuration deletes no records.

A broker *remembers* its own earlier `log` settings, and *follows* those that the other brokers configure now. It asks
them when it starts, and whenever one of them has started.

A DESCRIBE_RETENTION request has the body `[true]`, and its response is a `_Response`. Releases before 0.12.0 send the
body `[]`, and their responses have only the first two fields. That identifies such a broker, for which an error is
logged. Its settings are still exchanged, so that a mistaken upgrade deletes no records.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from flyq.broker import followed_retention as rule
from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.followed_retention import KEEP_ALL, NO_SIZE_LIMIT, OFFSETS, SIZE, Origin
from flyq.broker.retention_files import OriginRows, RetentionFiles, StoredRetention, checked_settings, origins_of
from flyq.broker.settings import BrokerSettings
from flyq.host.filesystem import Buffer, FileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import FlyqError
from flyq.model.limits import OFFSETS_RETENTION_MS
from flyq.model.releases import outdated_peer_text
from flyq.model.settings.retention_changes import RETENTION_KEYS
from flyq.model.settings.topic_config import effective_values, field_name
from flyq.replica.peers.calls import Method

_log = logging.getLogger("flyq.broker")

_REQUEST = cbor.encode([True])
_CALL_SECONDS = 1.0
_RETRY_SECONDS = 0.2
_FOLLOW_SECONDS = 0.5


class _Response(msgspec.Struct, array_like=True):
    complete: bool
    """False while the responder has yet to ask the others itself."""
    in_effect: dict[str, str]
    """Its `log` settings that keep more than the defaults, and its configured retention of offsets."""
    published: dict[str, str] | None = None
    remembered: dict[str, str] | None = {}
    """None while it is new, and may yet take those of the others."""
    origins: OriginRows = []
    """What it knows of the others, for a broker that cannot ask them."""


class RetentionDefaults:
    """A broker's topic defaults, with the settings that it omits but needs in order to keep records."""

    def __init__(self, fs: FileSystem, settings: BrokerSettings) -> None:
        self.values = dict(settings.topic_defaults)
        """Updated in place."""
        self.offsets_retention_ms = settings.offsets_retention_ms
        self._settings = settings
        self._files = RetentionFiles(fs, settings.data_dir)
        self._configured = _configured_retention(settings)
        self._remembered: dict[str, str] = {}
        self._followed: dict[str, str] = {}
        self._origins: dict[int, Origin] = {}
        self._harmless: dict[str, str] = {}
        self._complete = False
        self._is_new = False
        """Whether the broker has no partitions yet, so that no value can delete records that its default has kept."""
        self._known: dict[int, int] = {}
        """By broker, the incarnation whose complete response this one has received."""
        self._outdated_peers: set[int] = set()

    def load(self, *, has_partitions: bool) -> None:
        """Add the stored settings, and remember the configured ones.

        Blocks, and needs the data directory's lock. Raises `CorruptState` or `StorageFailed`.
        """
        own, self._origins, self._harmless = self._files.read()
        self._remember(own, "is no longer configured, but stays")
        self._apply(self._origins, "is not configured, but stays")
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
        if self._is_new:  # a replaced disk must not end what all the others remember
            in_effect = [it.in_effect for it in responses.values() if it.remembered is not None]
            common = rule.common_memory((it.remembered or {} for it in responses.values()), in_effect)
            self._remember(common | self._remembered, "is not configured, and takes the other brokers' earlier value")
        self._adopt(image())
        await asyncio.to_thread(self._store)
        self._complete = True
        self._is_new = False

    async def follow(self, calls: Calls, image: Callable[[], MetadataImage], on_change: Callable[[], None]) -> None:
        """Until cancelled, follow the settings of each broker that has started since it last responded."""
        applied = None
        while True:
            await asyncio.sleep(_FOLLOW_SECONDS)
            await self._ask(calls, image(), self._to_ask(image()))
            if (current := (dict(self._origins), set(image().brokers))) != applied:
                applied = current
                if self._adopt(image()):
                    on_change()
                await asyncio.to_thread(self._store)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle DESCRIBE_RETENTION."""
        in_effect = rule.protective(self.values) | {OFFSETS: str(self._settings.offsets_retention_ms)}
        response: list[object] = [self._complete, in_effect]
        if body == _REQUEST:
            response += [
                rule.published(self._configured, self._remembered),
                self._remembered or (None if self._is_new else {}),
                [(broker, *origin) for broker, origin in self._origins.items()],
            ]
        return cbor.encode(response), ()

    def _unknown(self, image: MetadataImage) -> set[int]:
        """Return the other unfenced brokers that have not given complete settings in their current incarnation."""
        return {
            peer
            for peer, broker in image.brokers.items()
            if peer != self._settings.broker_id and not broker.fenced and self._known.get(peer) != broker.incarnation
        }

    def _to_ask(self, image: MetadataImage) -> set[int]:
        """If a broker has stopped before this one could ask it, another may know its settings."""
        fenced = {peer for peer, broker in image.brokers.items() if broker.fenced}
        heard = {peer for peer, it in self._origins.items() if it.incarnation == _incarnation(image, peer)}
        return set(image.brokers) - fenced if fenced - heard - {self._settings.broker_id} else self._unknown(image)

    async def _ask(self, calls: Calls, image: MetadataImage, peers: Iterable[int]) -> dict[int, _Response]:
        """Note and return the responses of those `peers` that give one in time."""
        responses: dict[int, _Response] = {}

        async def ask(peer: int) -> None:
            try:
                body, _ = await calls.call(peer, Method.DESCRIBE_RETENTION, _REQUEST, timeout=_CALL_SECONDS)
                responses[peer] = _parse_response(body)
            except (FlyqError, msgspec.ValidationError) as error:
                _log.debug("broker %d did not report its retention: %s", peer, error)
            else:
                self._log_if_outdated(peer, responses[peer])
                self._note(peer, responses[peer], image)

        await asyncio.gather(*(ask(peer) for peer in peers if peer != self._settings.broker_id))
        return dict(sorted(responses.items()))

    def _log_if_outdated(self, peer: int, response: _Response) -> None:
        if response.published is None and peer not in self._outdated_peers:
            self._outdated_peers.add(peer)
            _log.error("%s", outdated_peer_text(peer))

    def _note(self, peer: int, response: _Response, image: MetadataImage) -> None:
        """A broker's own word replaces everything. Another's replaces only that about an earlier incarnation."""
        incarnation = image.brokers[peer].incarnation
        settings = response.in_effect | NO_SIZE_LIMIT if response.published is None else response.published
        self._origins[peer] = Origin(incarnation, settings)
        if response.complete:
            self._known[peer] = incarnation
        for broker, origin in origins_of(response.origins).items():
            known = self._origins.get(broker)
            if known is None or _incarnation(image, broker) != known.incarnation < origin.incarnation:
                self._origins[broker] = origin

    def _adopt(self, image: MetadataImage) -> bool:
        """Follow the cluster's current brokers. Return whether a value has changed."""
        peers = set(image.brokers) - {self._settings.broker_id}
        self._origins = {peer: origin for peer, origin in self._origins.items() if peer in peers}
        unheard = dict.fromkeys(peers, Origin(0, NO_SIZE_LIMIT))
        return self._apply(unheard | self._origins, "is not configured, and takes another broker's value")

    def _apply(self, origins: Mapping[int, Origin], action: str) -> bool:
        own = self._remembered | self._configured
        others = [origin.settings for _, origin in sorted(origins.items())]
        followed = rule.followed_settings(own, self._configured, others, None if self._is_new else self._harmless)
        for key in sorted(self._followed.keys() - followed.keys()):
            _log.info("%s no longer follows another broker", _setting_name(key))
        _warn({key: value for key, value in followed.items() if value != self._followed.get(key)}, action)
        has_changed, self._followed = followed != self._followed, followed
        self._harmless = {key: followed[key] for key in KEEP_ALL if followed.get(key, KEEP_ALL[key]) != KEEP_ALL[key]}
        values = {**self._settings.topic_defaults, **self._remembered, **rule.topic_settings(followed)}
        for key in self.values.keys() - values.keys():
            del self.values[key]
        self.values.update(values)
        self.offsets_retention_ms = int(followed.get(OFFSETS, self._settings.offsets_retention_ms))
        return has_changed

    def _remember(self, values: Mapping[str, str], action: str) -> None:
        added = {key: values[key] for key in values.keys() - self._configured.keys() - self._remembered.keys()}
        _warn(added, action)
        self._remembered |= added

    def _store(self) -> None:
        own = self._remembered | rule.protective(rule.topic_settings(self._configured))
        self._files.write(StoredRetention(own, self._origins, self._harmless))


def _configured_retention(settings: BrokerSettings) -> dict[str, str]:
    """Return the retention settings that the broker does not omit, even those with their built-in values."""
    keys = settings.explicit_topic_defaults.union(settings.topic_defaults).intersection(RETENTION_KEYS)
    configured = {key: value for key, value in effective_values(settings.topic_defaults).items() if key in keys}
    if settings.explicit_offsets_retention or settings.offsets_retention_ms != OFFSETS_RETENTION_MS:
        configured[OFFSETS] = str(settings.offsets_retention_ms)
    return configured


def _incarnation(image: MetadataImage, broker: int) -> int | None:
    return image.brokers[broker].incarnation if broker in image.brokers else None


def _parse_response(body: bytes) -> _Response:
    response = msgspec.convert(cbor.decode(body), _Response)
    published, remembered = response.published, response.remembered
    return _Response(
        response.complete,
        checked_settings(response.in_effect),
        published and checked_settings(published),
        remembered and rule.topic_settings(checked_settings(remembered)),
        [(broker, *origin) for broker, origin in origins_of(response.origins).items()],
    )


def _setting_name(key: str) -> str:
    return "limits.offsets_retention_ms" if key == OFFSETS else f"log.{field_name(key)}"


def _warn(values: Mapping[str, str], action: str) -> None:
    for key, value in sorted(values.items()):
        reason = f"its default can delete {'offsets' if key == OFFSETS else 'records'}"
        _log.warning(
            "%s %s %s because %s; set it explicitly",
            *(_setting_name(key), action, value or '""', "it limits log.retention_ms" if key == SIZE else reason),
        )
