"""Validator chains that every batch produced to a topic must pass.

A chain is a list of rules, each written `NAME` or `NAME:ARGUMENT`. A rule that cannot be loaded, or that raises an
error, rejects the batch. Chains never run on the event loop. Those with JSON Schemas, Python files or plugins (entry
point group `flyq.validator`) run in a worker process; see the `isolation` module.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from importlib.util import find_spec
from types import MappingProxyType
from typing import TypeAlias, cast

from flyq.host.clock import stopwatch
from flyq.host.filesystem import Buffer
from flyq.model.errors import ConfigError, CorruptBatch, FlyqError, InvalidConfig, RejectedByValidator, UnsupportedCodec
from flyq.model.limits import KIB
from flyq.model.nearest import did_you_mean
from flyq.model.plugin_status import FAILURE
from flyq.model.refusals import OTHERS, rejected
from flyq.model.registry import Registry
from flyq.model.units import parse_stored_size
from flyq.records.decoding.slices import LazyHeaders, full_bytes, open_slices
from flyq.records.formats.layout import is_utf8
from flyq.records.header import BatchHeader
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records, stored_records

_MIN_LISTED_BYTES, _MAX_LISTED_BYTES, _BYTES_PER_POSITION = 256, 64 * KIB, 3
_MAX_LISTING_SECONDS = 0.05


class ProducedBatch:
    """A batch as validators see it. `data` is the whole encoded batch.

    Records are decoded on first use. Their offsets start at 0, because the log has not assigned any yet.
    """

    def __init__(self, data: Buffer, header: BatchHeader) -> None:
        self.data = data
        self.header = header._replace(base_offset=0)
        self._records: list[StoredRecord] | None = None

    @property
    def records(self) -> list[StoredRecord]:
        """Decoded records. Raises `CorruptBatch` or `UnsupportedCodec`."""
        if self._records is None:
            self._records = decode_records(self.data, self.header)
        return self._records


Validator: TypeAlias = Callable[[str, ProducedBatch], None]
"""Takes a topic name and a batch, and raises `RejectedByValidator` to reject the batch."""
ValidatorFactory: TypeAlias = Callable[[str], Validator]
"""Returns the validator for a rule. Raises `InvalidConfig`."""


def reject_any(rule: str, topic: str, batch: ProducedBatch, violations: Iterator[tuple[int, str]]) -> None:
    """Reject the batch if `violations` yields the position and problem of any record.

    The error lists further violations too, so that a producer can resend the valid records at once. That list is small
    in relation to the batch, and the search for it does not use up the validator's time limit.
    """
    if (first := next(violations, None)) is None:
        return
    error = rejected(rule, topic, *first)
    others: dict[str, list[int]] = {}
    room = _MIN_LISTED_BYTES + min(len(batch.data) // 8, _MAX_LISTED_BYTES)
    deadline = stopwatch() + _MAX_LISTING_SECONDS
    for position, text in violations:
        problem = text.encode(errors="replace").decode()
        room -= _BYTES_PER_POSITION + (0 if problem in others else len(problem.encode()))
        if room < 0:
            break
        others.setdefault(problem, []).append(position)
        if stopwatch() > deadline:
            break
    if others:
        error.details[OTHERS] = others
    raise error


def failed(rule: str, message: str, description: str = "") -> RejectedByValidator:
    """Build the error that rejects a batch because its validator failed. `description` is for health reports."""
    return RejectedByValidator(
        message, {"validator": rule[:200], FAILURE: description or f"validator {message}"[:1000]}
    )


# -- rules ------------------------------------------------------------------------------------------------


def require_keys(topic: str, batch: ProducedBatch) -> None:
    """`key-required`: every record has a key."""
    violations = ((record.offset, "has no key") for record in batch.records if record.key is None)
    reject_any("key-required", topic, batch, violations)


def require_utf8_keys(topic: str, batch: ProducedBatch) -> None:
    """`utf8-keys`: keys, where there are any, are UTF-8 text."""
    violations = (
        (record.offset, "has a key that is not UTF-8")
        for record in batch.records
        if record.key is not None and not is_utf8(full_bytes(record.key))
    )
    reject_any("utf8-keys", topic, batch, violations)


def check_record_count(topic: str, batch: ProducedBatch) -> None:
    """`record-count`: the body holds exactly as many records as the header says."""
    found = len(batch.records)
    if found != batch.header.record_count:
        raise rejected("record-count", topic, found, f"is missing: the header counts {batch.header.record_count}")


def require_header(name: str) -> Validator:
    """`header-required:NAME`: every record has a header of this name."""
    if not name:
        raise InvalidConfig("header-required needs the name of a header, like header-required:trace-id")
    rule = f"header-required:{name}"

    def violations(batch: ProducedBatch) -> Iterator[tuple[int, str]]:
        for record in batch.records:
            if all(header != name for header, _ in record.headers):
                yield record.offset, f"has no header {name}"

    return lambda topic, batch: reject_any(rule, topic, batch, violations(batch))


def limit_record_size(size: str) -> Validator:
    """`record-size:SIZE`: a record's key, value and headers total at most SIZE bytes."""
    try:
        limit = parse_stored_size(size)
    except ConfigError as error:
        raise InvalidConfig(f"record-size needs a size, like record-size:64KiB: {error.message}") from None
    rule = f"record-size:{size}"

    def violations(batch: ProducedBatch) -> Iterator[tuple[int, str]]:
        for record in batch.records:
            found = len(full_bytes(record.key or b"")) + len(full_bytes(record.value or b""))
            if isinstance(headers := cast(object, record.headers), LazyHeaders):
                found += sum(len(name) + len(value or b"") for name, value in headers.raw())
            else:
                found += sum(len(name.encode()) + len(value or b"") for name, value in record.headers)
            if found > limit:
                yield record.offset, f"has {found} bytes, {limit} are allowed"

    return lambda topic, batch: reject_any(rule, topic, batch, violations(batch))


def _without_argument(name: str, validator: Validator) -> ValidatorFactory:
    def make(argument: str) -> Validator:
        if argument:
            raise InvalidConfig(f"{name} takes no argument, got {argument[:100]!r}")
        return validator

    return make


RULES: dict[str, ValidatorFactory] = {
    "key-required": _without_argument("key-required", require_keys),
    "utf8-keys": _without_argument("utf8-keys", require_utf8_keys),
    "record-count": _without_argument("record-count", check_record_count),
    "header-required": require_header,
    "record-size": limit_record_size,
}
"""The built-in rules by name. Each value builds a validator from the rule's argument."""
SCHEMA_RULES: Mapping[str, str] = MappingProxyType({"schema": "value", "key-schema": "key"})
"""The built-in rules of `schema_rules.py`, and the field that each checks. Their optional argument is a subject."""
JSON_SCHEMA, PYTHON = "json-schema", "python"
FILE_RULE_EXTENSIONS: Mapping[str, str] = MappingProxyType({JSON_SCHEMA: ".json", PYTHON: ".py"})
"""File extensions of the rules whose argument names a file in each broker's `validation.folder` directory."""
_FILE_NAME = re.compile(r"[A-Za-z0-9_-]+\Z")
VALIDATORS: Registry[Validator] = Registry("validator", read_records=True, prefer_last=True)
"""The plugins. Only worker processes may load them."""


def is_built_in(rule: str) -> bool:
    """Return whether a rule runs in the broker's own process."""
    name = rule.partition(":")[0]
    return name in RULES or name in SCHEMA_RULES


@lru_cache(maxsize=1024)
def schema_rules(validators: str) -> tuple[str, ...]:
    """Return the rules of a `validators` setting that need the schema registry."""
    return tuple(rule for rule in validators.split(",") if rule.partition(":")[0] in SCHEMA_RULES)


def check_default_validators(validators: str) -> None:
    """Raise `InvalidConfig` for a rule that cannot be the default of all topics."""
    if rules := schema_rules(validators):
        raise InvalidConfig(
            f"the validator {rules[0]} cannot be a default, because it would refuse dead letters; set it on each topic"
        )


@lru_cache(maxsize=1024)
def built_in(rule: str) -> Validator:
    name, _, argument = rule.partition(":")
    if name not in RULES:
        raise InvalidConfig(f"there is no validator {name!r}{did_you_mean(name, [*RULES, *FILE_RULE_EXTENSIONS])}")
    return RULES[name](argument)


def check_validator_names(validators: str) -> None:
    """Raise `InvalidConfig` for an unknown or malformed rule. Called when a topic is created or altered.

    No files or plugins are loaded, so a file may later turn out to be missing. Batches are then rejected.
    """
    for rule in filter(None, validators.split(",")):
        name, _, argument = rule.partition(":")
        if name in FILE_RULE_EXTENSIONS:
            if not _FILE_NAME.match(argument):
                raise InvalidConfig(f"{name} needs a file name without its extension, like {name}:orders")
            if name == JSON_SCHEMA and find_spec("jsonschema_rs") is None:
                raise InvalidConfig("json-schema needs a library on every broker: pip install jsonschema-rs")
        elif name in RULES:
            built_in(rule)
        elif name not in SCHEMA_RULES:
            VALIDATORS.scan()  # workers can load a plugin that was installed after the broker started
            plugin_names = VALIDATORS.names()
            if rule not in plugin_names:
                suggestion = did_you_mean(name, [*RULES, *SCHEMA_RULES, *FILE_RULE_EXTENSIONS, *plugin_names])
                raise InvalidConfig(f"there is no validator {name[:100]!r}{suggestion}")


# -- chains -----------------------------------------------------------------------------------------------


class ValidatorChain:
    """A topic's rules, in order. If `isolated` is set, the chain must run in a worker process."""

    def __init__(self, rules: Sequence[str], find: ValidatorFactory = built_in) -> None:
        self.rules = tuple(rules)
        self.isolated = not all(map(is_built_in, rules))
        self._find = find

    def check(self, topic: str, data: Buffer, batches: Iterable[tuple[int, BatchHeader]]) -> None:
        """Raise `RejectedByValidator` for the first violation, or for a batch that cannot be decoded.

        CPU-intensive: do not call it on the event loop.
        """
        view = memoryview(data)
        for position, header in batches:
            batch = ProducedBatch(view[position : position + header.size], header)
            if self.isolated:  # the worker process has a memory limit, so the whole batch can be decoded at once
                for rule in self.rules:
                    self._run(rule, topic, batch)
            else:
                self._check_slices(topic, batch)

    def load(self) -> None:
        """Load each rule. Raises `RejectedByValidator`."""
        for rule in self.rules:
            with _rejecting_errors(rule):
                self._find(rule)

    def _check_slices(self, topic: str, batch: ProducedBatch) -> None:
        """Decode and validate a slice of the records at a time. Built-in rules check each record independently."""
        try:
            with open_slices(batch.data, batch.header) as slices:
                for header, columns, _ in slices:
                    part = ProducedBatch(batch.data, header)
                    part._records = stored_records(header, columns)
                    for rule in self.rules:
                        self._run(rule, topic, part)
        except (CorruptBatch, UnsupportedCodec) as error:
            raise RejectedByValidator(f"{self.rules[0]}: {error.message}", {"validator": self.rules[0]}) from None

    def _run(self, rule: str, topic: str, batch: ProducedBatch) -> None:
        with _rejecting_errors(rule):
            self._find(rule)(topic, batch)


@contextmanager
def _rejecting_errors(rule: str) -> Iterator[None]:
    """Turn every error into a rejection: a faulty validator must neither pass a batch nor prevent the response."""
    try:
        yield
    except RejectedByValidator as error:
        error.details.setdefault("validator", rule)
        raise
    except InvalidConfig as error:
        raise failed(rule, f"{rule}: {error.message}", error.details.get(FAILURE, "")) from None
    except FlyqError as error:
        raise RejectedByValidator(f"{rule}: {error.message}", {"validator": rule}) from None
    except Exception as error:
        raise failed(rule, f"{rule} failed: {type(error).__name__}: {error}") from error


@lru_cache(maxsize=1024)
def chain_of(validators: str) -> ValidatorChain | None:
    """Return the chain for a topic's comma-separated `validators` setting, or None if it lists no rules.

    It leaves out the `schema_rules`. Rules are not checked here: an unknown rule rejects every batch.
    """
    rules = [rule for rule in validators.split(",") if rule and rule not in schema_rules(validators)]
    return ValidatorChain(rules) if rules else None
