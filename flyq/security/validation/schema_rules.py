"""The rules `schema` and `key-schema`: a field must name a schema of its subject. The payload is not checked.

They need the broker's copy of the registry, so they run in its process even if the topic's other rules do not.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from flyq.registry.decoder import RecordDecoder, prefix_of, schema_name
from flyq.security.validation.validators import SCHEMA_RULES, ProducedBatch, Validator, reject_any


class SchemaCheck:
    """Checks one write.

    Attributes:
        may_lag: A record was rejected for a schema that this broker may only not have read yet.
    """

    def __init__(self, decoder: RecordDecoder) -> None:
        self.may_lag = False
        self._decoder = decoder

    def validator(self, rule: str) -> Validator:
        """Return the validator for a rule."""
        return partial(self._check, rule)

    def _check(self, rule: str, topic: str, batch: ProducedBatch) -> None:
        name, _, subject = rule.partition(":")
        field = SCHEMA_RULES[name]
        reject_any(rule, topic, batch, self._violations(batch, field, subject or f"{topic}-{field}"))

    def _violations(self, batch: ProducedBatch, field: str, subject: str) -> Iterator[tuple[int, str]]:
        accepted: set[bytes] = set()
        for record in batch.records:
            data = record.key if field == "key" else record.value
            if data is None or (prefix := prefix_of(data, record.headers, field)) in accepted:
                continue
            if not prefix:
                yield record.offset, f"has a {field} without a schema id; write it with a schema of {subject}"
            elif any(use.subject == subject and not use.deleted for use in self._decoder.uses(prefix)):
                accepted.add(prefix)
            else:
                self.may_lag = True
                yield (
                    record.offset,
                    f"has a {field} with schema {schema_name(prefix)}, which is no version of {subject}",
                )
