"""Refuses to import records whose schema ids would be unknown in FlyQ, or would mean other schemas there."""

from __future__ import annotations

import asyncio
from functools import partial

from flyq.backup.restoring.schemas import ids_in
from flyq.kafka_import.batches import Translation
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.logs import describe_logs, fetch
from flyq.model.errors import FlyqError, NotAvailable, RegistryRefused
from flyq.model.ids import TopicPartition
from flyq.model.names import SCHEMAS_TOPIC
from flyq.registry.records import decode_batches
from flyq.registry.restoring import differing_ids
from flyq.registry.state import RegistryState

_PARTITION = TopicPartition(SCHEMAS_TOPIC, 0)
OVERRIDE_ADVICE = "to copy the records anyway, pass --allow-other-schemas"


class SchemaIds:
    """Compares Kafka's registry with FlyQ's. Without arguments, it refuses nothing."""

    def __init__(self, kafka: RegistryState | None = None, flyq: RegistryState | None = None) -> None:
        self._kafka, self._flyq = kafka or RegistryState(), flyq or RegistryState()
        self._differing = differing_ids(self._kafka, self._flyq)

    def check_subjects(self, topic: str) -> None:
        """Raise `RegistryRefused` if an id of the topic's subjects differs. This needs none of its records."""
        for subject in (f"{topic}-key", f"{topic}-value"):
            for version in self._kafka.versions(subject):
                if version.id in self._differing:
                    raise self._refusal(f"subject {subject} has", version.id)

    def check_records(self, translation: Translation) -> None:
        """Raise `RegistryRefused` if a record uses an id that differs. Only if some id does are records decoded."""
        for chunk in translation.chunks if self._differing else ():
            if used := self._differing & ids_in(chunk.data, chunk.start, self._kafka):
                raise self._refusal(f"a record from offset {chunk.start} on uses", min(used))

    def _refusal(self, user: str, schema_id: int) -> RegistryRefused:
        problem = "is another schema" if self._flyq.uses(schema_id) else "is unknown"
        fix = (
            "import Kafka's schemas with their ids, in the registry's mode IMPORT, or use another cluster"
            if self._flyq.ids()
            else f"also select {SCHEMAS_TOPIC}"
        )
        return RegistryRefused(f"{user} schema id {schema_id}, which {problem} in FlyQ; {fix}; {OVERRIDE_ADVICE}")


async def read_kafka_registry(source: Source) -> RegistryState:
    """Return what Kafka's `_schemas` holds now. Raises `FlyqError`."""
    return await source.retrying(partial(_read, source))


async def _read(source: Source) -> RegistryState:
    log = (await describe_logs(source, {_PARTITION: -1}))[_PARTITION]
    if isinstance(log, FlyqError):
        raise log
    state, offset = RegistryState(), log.start
    while offset < log.stable:
        fetched = await fetch(source, {_PARTITION: log.leader}, {_PARTITION: offset}, _reserve_nothing)
        if isinstance(result := fetched.get(_PARTITION), FlyqError):
            raise result
        if result is None:  # throttled
            continue
        translation = Translation(offset)
        translation.add_fetched(result.records or b"", result.aborted_transactions or (), 0)
        if not translation.chunks:
            raise NotAvailable(f"{_PARTITION}: Kafka returned no whole batch at offset {offset}")
        for chunk in translation.chunks:
            state.apply(await asyncio.to_thread(decode_batches, chunk.data, offset))
        offset = translation.chunks[-1].end
    return state


async def _reserve_nothing(size: int) -> None:
    """No other fetch is running."""
