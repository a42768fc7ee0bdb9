"""Decides which records a search finds. The HTTP API and the commands share this, so that they agree. No I/O."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from flyq.model.limits import MIB
from flyq.records.decoding.slices import full_bytes
from flyq.records.text_search import contains, field_equals, is_binary, is_literal, starts_like_json
from flyq.registry.copies import is_key
from flyq.registry.field_condition import FieldCondition, Speller
from flyq.schema.json_text import key_texts

MAX_DECODED_BYTES = MIB

Verdict = bool | str
"""Whether a record matches. If that depends on a key or value that cannot be decoded, it is the reason instead."""


class Record(Protocol):
    """A broker's or a client's record."""

    @property
    def key(self) -> bytes | None: ...

    @property
    def value(self) -> bytes | None: ...

    @property
    def headers(self) -> Iterable[tuple[str, bytes | None]]: ...


class Decoded(NamedTuple):
    """A framed key or value as JSON text, or else the `error` that prevents that."""

    schema_id: int | None
    json: bytes = b""
    error: str = ""
    speller: Speller | None = None


class Decoder(Protocol):
    def field(self, record: Any, name: str) -> Decoded | None:
        """Decode the record's "key" or "value", or return None if that is not framed."""


class Term(NamedTuple):
    """Typed text, and bytes that were given in hexadecimal. Either may match, but only text is compared with JSON."""

    text: bytes | None = None
    data: bytes | None = None

    @property
    def alternatives(self) -> list[bytes]:
        return [each for each in self if each is not None]

    @property
    def is_ambiguous(self) -> bool:
        """Whether the text is the digits of the bytes, which is how the dashboard shows binary data."""
        return self.data is not None and b"".join((self.text or b"").lower().split()) == self.data.hex().encode()


ANY = Term()


class Filter:
    """Selects the records that have the key and all the headers, whose value contains a term, and whose fields fit.

    With `unescapes`, a key or header also matches with its JSON escapes decoded, as a value always does.

    Attributes:
        decoded_names: Those of "key" and "value" that a condition may have to decode.
        required_bytes: Strings that every record contains which matches as it is stored.
    """

    def __init__(
        self,
        key: Term = ANY,
        headers: Sequence[tuple[str, Term]] = (),
        value: Term = ANY,
        conditions: Sequence[FieldCondition] = (),
        *,
        unescapes: bool = False,
    ) -> None:
        self._equals = field_equals if unescapes else operator.eq
        self._key, self._value, self.conditions = key, Term(value.text or None, value.data or None), conditions
        self._keys, self._values = key.alternatives, self._value.alternatives
        self._headers = [(name, term.alternatives) for name, term in headers]
        self.is_set = bool(self._keys or self._values or headers or conditions)
        self.decoded_names = [
            name
            for name, term in (("key", key), ("value", self._value))
            if term.text is not None or any(name in condition.names for condition in conditions)
        ]
        terms = (key, self._value, *(term for _, term in headers))
        certain = [term.alternatives[0] for term in terms if len(term.alternatives) == 1]
        certain += [name.encode("utf-8", "surrogateescape") for name, _ in headers]
        self.required_bytes = [each for each in certain if each and is_literal(each)]

    def matches(self, record: Record) -> bool:
        """Return whether the record matches as it is stored."""
        return self.judge(record, None) is True

    def judge(self, record: Record, decoder: Decoder | None) -> Verdict:
        """Compare a record, with its key and value decoded if that is necessary."""
        for name, values in self._headers:
            found = (content for other, content in record.headers if other == name)
            if not any(not values or any(self._equals(it, value) for value in values) for it in found):
                return False
        if self._keys and (key := self._judge_key(record, decoder)) is not True:
            return key and _all_of(key, self._judge_contents(record, decoder))
        return _all_of(True, self._judge_contents(record, decoder))

    def _judge_contents(self, record: Record, decoder: Decoder | None) -> Iterator[Verdict]:
        if self._values:
            yield self._judge_value(record, decoder)
        for condition in self.conditions:
            verdicts = [_judge_field(condition, record, name, decoder) for name in condition.names]
            yield True in verdicts or next(filter(None, verdicts), False)

    def _judge_key(self, record: Record, decoder: Decoder | None) -> Verdict:
        for key in self._keys:
            if self._equals(record.key, key):
                return True
        if (typed := self._key.text) is None or decoder is None or (decoded := decoder.field(record, "key")) is None:
            return False
        if decoded.error or is_key(decoded.json, typed):
            return decoded.error or True
        return decoded.speller is not None and decoded.json in map(decoded.speller, key_texts(typed))

    def _judge_value(self, record: Record, decoder: Decoder | None) -> Verdict:
        stored, (text, data) = full_bytes(record.value or b""), self._value
        if text is not None and _is_in_json(stored, text):
            return True
        has_data = data is not None and contains(stored, data)
        if text is None or (has_data and not self._value.is_ambiguous):
            return has_data
        decoded = None if decoder is None else decoder.field(record, "value")
        if decoded is not None and not decoded.error:
            return _is_in_json(decoded.json, text)
        return (has_data and is_binary(stored)) or (decoded is not None and decoded.error)


def _all_of(verdict: Verdict, others: Iterable[Verdict]) -> Verdict:
    for other in others:
        if other is False:
            return False
        if verdict is True:
            verdict = other
    return verdict


def _is_in_json(json: bytes | bytearray | memoryview, text: bytes) -> bool:
    """JSON often has no space after a field's name, but people type one, and the dashboard shows one."""
    return contains(json, text) or (b'": ' in text and contains(json, text.strip().replace(b'": ', b'":')))


def _judge_field(condition: FieldCondition, record: Record, name: str, decoder: Decoder | None) -> Verdict:
    if decoder is not None and (decoded := decoder.field(record, name)) is not None:
        return decoded.error or condition.holds_in(decoded.json, decoded.speller)
    stored = full_bytes(getattr(record, name) or b"")
    if len(stored) > MAX_DECODED_BYTES:
        return starts_like_json(stored) and f"a {name} of more than {MAX_DECODED_BYTES} bytes is not decoded"
    return condition.holds_in(bytes(stored))
