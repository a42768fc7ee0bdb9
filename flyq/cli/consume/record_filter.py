"""`--key` and `--header` of `flyq consume` and `flyq tail`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.input import argument_bytes, parse_header
from flyq.cli.common.record_codecs import RecordCodecs
from flyq.client.records import ConsumerRecord

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster


class RecordFilter:
    """Selects records by their key, which may have a schema, and by their headers."""

    def __init__(self, key: str | None, headers: Sequence[str], codecs: RecordCodecs) -> None:
        self._key = None if key is None else argument_bytes(key)
        self._headers = [parse_header(text) for text in headers]
        self.is_active = key is not None or bool(headers)
        self.has_raw_keys = "key" not in {*codecs.automatic, *codecs.chosen}
        self._keys = RecordCodecs({}, () if key is None or self.has_raw_keys else ("key",))
        self._keys.warns_of_unknown_ids = True  # such a key might be the wanted one

    async def select(self, cluster: Cluster, records: list[ConsumerRecord]) -> list[ConsumerRecord]:
        """Return the records that match. Raises `UndecodableRecord` during an outage of the registry."""
        if self._headers:
            records = list(filter(self._has_headers, records))
        if self._key is None:
            return records
        if not self._keys.finds_ids(records):
            return [record for record in records if record.key == self._key]
        await self._keys.prepare(cluster, records)
        return [record for record in records if self._keys.has_key(record, self._key)]

    def _has_headers(self, record: ConsumerRecord) -> bool:
        return all(
            any(name == wanted and (value is None or found == value) for name, found in record.headers)
            for wanted, value in self._headers
        )
